name: Tests

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0  # the stored results are checked against the history of the update rule
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      # The CUDA build of PyTorch and its libraries are large.
      - name: Free disk space
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet /opt/ghc
      # Network namespaces need root.
      - name: Run the fast tests, the smoke tests and the checks
        run: sudo env "PATH=$PATH" .ci/run

  # The oldest PyTorch that pyproject.toml allows, and the newest release.
  other-pytorch:
    strategy:
      fail-fast: false
      matrix:
        torch: ["torch==2.10.*", "torch"]
    runs-on: ubuntu-latest
    timeout-minutes: 45
    env:
      OMP_NUM_THREADS: "1"
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: python -m pip install "${{ matrix.torch }}" -e ".[test]"
      - name: Run the fast tests of the library and the DDP class
        run: >
          python -m pytest -n 3 --dist worksteal -m "not slow"
          tests/{algorithms,averaging,ddp,elastic,network,records}

  other-systems:
    strategy:
      fail-fast: false
      matrix:
        os: [windows-latest, macos-15]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    env:
      OMP_NUM_THREADS: "1"
    steps:
      # The tests compare files with their stored contents.
      - run: git config --global core.autocrlf false
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: python -m pip install -c constraints.txt -e ".[test]"
      - name: Run the fast tests, and the commands as a user starts them
        run: python -m pytest -n 3 --dist worksteal --timeout 300 -m "not slow or windows"
      - run: lasgd doctor
        if: ${{ !cancelled() }}
