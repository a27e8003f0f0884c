name: Tests

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  linux:
    name: Linux, ${{ matrix.name }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - { name: static checks, stage: static }
          - { name: default tests, stage: default }
          - { name: longer tests, stage: ci }
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0 # a test runs a node of the last release
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/cache@v4 # llama.cpp, which takes minutes to compile
        with:
          path: ~/.cache/meshinfer/llama-cpp-python-*
          key: llama-${{ runner.os }}-${{ hashFiles('meshinfer/cli/engine/wheels.py') }}
      - run: ./scripts/test --collect-only >/dev/null # makes the environment, with this user's caches
      - run: sudo -E env "PATH=$PATH" .ci/run ${{ matrix.stage }} # network namespaces need root

  macos:
    name: macOS, installer, tests and self-test
    runs-on: macos-15
    continue-on-error: ${{ github.ref_type == 'tag' }} # an untried platform blocks no release
    timeout-minutes: 90
    env:
      # A hosted Mac's GPU is paravirtual. MLX runs on it, but it lacks the SIMD groups that llama.cpp's kernels need.
      GGML_METAL_DEVICES: "0"
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Installer
        run: ./scripts/install # first, so that it has to make the environment
      - name: Quick tests
        if: ${{ !cancelled() }}
        run: ./scripts/test --quick
      - name: Tests of the code for Macs
        if: ${{ !cancelled() }}
        run: ./scripts/test --macos
      - name: Metal's decode path, whose tests compare it with the CPU's and skip on a GPU
        if: ${{ !cancelled() }}
        env:
          MESHINFER_ENGINE_DEVICE: none
        run: ./scripts/test tests/engine/mlx/steps/test_step_parts.py tests/engine/mlx/steps/test_gpu_path.py
      - name: Self-test
        if: ${{ !cancelled() }} # its report helps most when the tests have failed
        run: .venv/bin/meshinfer doctor --self-test
      - name: Multicast, which a hosted Mac allows only to root
        if: ${{ !cancelled() }} # last, because it leaves files of root
        run: >-
          sudo -E .venv/bin/python -m pytest
          tests/mesh/test_discovery.py tests/mesh/test_lan_access.py tests/mesh/test_name_answers.py

  macos-kit:
    name: macOS, installation from a kit
    runs-on: macos-15
    continue-on-error: ${{ github.ref_type == 'tag' }}
    timeout-minutes: 30
    env:
      GGML_METAL_DEVICES: "0"
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Make a kit, install from it without that Python, and ask its model
        run: ./scripts/test tests/e2e/commands/test_kit.py

  windows:
    name: Windows, ${{ matrix.name }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - { name: quick tests, tier: quick }
          - { name: all tests, tier: all }
    runs-on: windows-2025
    continue-on-error: ${{ github.ref_type == 'tag' }}
    timeout-minutes: 120
    defaults:
      run:
        shell: bash # PowerShell would ignore the failure of every command but the last
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Make the environment
        run: |
          python -m venv .venv
          .venv/Scripts/python -I meshinfer/system/locked_install.py --lock requirements-dev.txt --editable .
          .venv/Scripts/python -m meshinfer engine install --backend cpu
      - name: Quick tests
        if: matrix.tier == 'quick'
        run: sed 's/#.*//' tests/quick-windows.txt | xargs .venv/Scripts/python -m pytest -rfEs
      - name: Task Scheduler, which Wine lacks
        if: matrix.tier == 'all'
        run: .venv/Scripts/python -m pytest -rfEs -m slow tests/system/test_task_scheduler.py
      - name: All tests
        if: ${{ !cancelled() && matrix.tier == 'all' }}
        run: .venv/Scripts/python -m pytest -rfEs -m "not slow" -n 3 --dist loadfile

  windows-installer:
    name: Windows, installer and self-test
    runs-on: windows-2025
    continue-on-error: ${{ github.ref_type == 'tag' }}
    timeout-minutes: 30
    defaults:
      run:
        shell: powershell # 5.1, which users have
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: powershell -ExecutionPolicy Bypass -File scripts\install.ps1
      - name: Self-test
        run: '& "$env:LOCALAPPDATA\Programs\meshinfer\bin\meshinfer.exe" doctor --self-test'
      - name: Update from a kit
        if: ${{ !cancelled() }}
        shell: cmd
        run: |
          set "PATH=%PATH%;%LOCALAPPDATA%\Programs\meshinfer\bin"
          meshinfer share --for windows --model smollm2-135m --to "%RUNNER_TEMP%\a kit" || exit /b 1
          call "%RUNNER_TEMP%\a kit\install.cmd" <nul || exit /b 1
          meshinfer run smollm2-135m "What is the name of the capital of France?" --max-tokens 8
