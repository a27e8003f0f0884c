name: Weekly

on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  audit:
    name: Locked packages have no known vulnerabilities
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: ./scripts/audit

  slow:
    strategy:
      fail-fast: false
      matrix:
        parts: [tests, wine/mixed, wine/tests, chaos/simulated, chaos/real]
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: mamba-org/setup-micromamba@v2
      - name: Install the tools of slow tests
        run: |
          sudo apt-get update -qq
          sudo apt-get install -y -qq nftables nginx faketime zsh debootstrap debian-archive-keyring ninja-build qemu-user g++-aarch64-linux-gnu fusefat dosfstools
          sudo apt-get install -y -qq --no-install-recommends libreoffice-writer-nogui libreoffice-calc-nogui libreoffice-impress-nogui
          ./scripts/test-slow --list
      - name: Install the clients' libraries
        if: matrix.parts == 'tests' # they change locked versions, from which Wine's environment is derived
        run: .venv/bin/python -m pip install -e ".[clients]"
      - name: Run as root, for network namespaces
        run: sudo -E env "PATH=$PATH" ./scripts/test-slow --restart ${{ matrix.parts }}
