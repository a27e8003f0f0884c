name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  tests:
    uses: ./.github/workflows/tests.yml

  dependencies:
    name: Dependencies need no compiler, and have no known vulnerabilities
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: ./scripts/check-wheels
      - run: ./scripts/check-llama
      - run: ./scripts/audit

  wheels:
    name: Wheel for ${{ matrix.processor }}
    strategy:
      matrix:
        include:
          - { processor: x86_64, runner: ubuntu-24.04 }
          - { processor: aarch64, runner: ubuntu-24.04-arm }
          - { processor: win_amd64, runner: ubuntu-24.04 }
          - { processor: any, runner: ubuntu-24.04 } # without kernels: macOS
    runs-on: ${{ matrix.runner }}
    container: python:3.15-bookworm # kernels that are compiled on a newer system would not load on Ubuntu 22.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - if: matrix.processor == 'win_amd64'
        run: apt-get update && apt-get install --yes --no-install-recommends g++-mingw-w64-x86-64-posix
      - run: ./scripts/wheel --processor ${{ matrix.processor }}
      - name: Check that the tag names this version
        run: ls dist/meshinfer-"${GITHUB_REF_NAME#v}"-*.whl
      - uses: actions/upload-artifact@v4
        with:
          name: wheel-${{ matrix.processor }}
          path: dist/*.whl
          if-no-files-found: error

  draft:
    name: Draft release
    needs: [tests, dependencies, wheels]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v5
        with:
          pattern: wheel-*
          path: dist
          merge-multiple: true
      - name: Attach the wheels, with this version's part of the changelog
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          awk '/^## / { part++; next } part == 1' CHANGELOG.md >notes.md
          gh release create "$GITHUB_REF_NAME" dist/*.whl scripts/install.ps1 --draft --verify-tag --notes-file notes.md
