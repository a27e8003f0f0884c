name: Tests

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  linux:
    name: Linux, static checks and all tests
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
          cache: pip
          cache-dependency-path: requirements-dev.txt
      - uses: actions/cache@v4 # llama.cpp, which takes minutes to compile
        with:
          path: ~/.cache/meshinfer/llama-cpp-python-*
          key: llama-${{ runner.os }}-${{ hashFiles('meshinfer/cli/engine/wheels.py') }}
      - run: .ci/run

  macos:
    name: macOS, quick tests and self-test
    runs-on: macos-15
    continue-on-error: ${{ github.ref_type == 'tag' }} # an untried platform blocks no release
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"
          cache: pip
          cache-dependency-path: requirements-dev.txt
      - uses: actions/cache@v4 # llama.cpp, which takes minutes to compile
        with:
          path: ~/Library/Caches/meshinfer/llama-cpp-python-*
          key: llama-${{ runner.os }}-${{ hashFiles('meshinfer/cli/engine/wheels.py') }}
      - run: ./scripts/test --quick
      - name: Self-test
        if: ${{ !cancelled() }} # its report helps most when the tests have failed
        run: .venv/bin/meshinfer doctor --self-test
