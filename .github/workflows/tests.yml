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
          python-version: |
            3.12
            3.15
      # The last one becomes `python3`.
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      # The CUDA build of PyTorch and its libraries are large.
      - name: Free disk space
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet /opt/ghc
      # Network namespaces need root.
      - name: Run the fast tests, the smoke tests and the checks
        run: sudo env "PATH=$PATH" .ci/run

  # `.ci/run` has time for only a part of the library's fast tests on the newest Python.
  newest-python:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - name: Run programs with the wheel, and the library's fast tests
        run: .ci/try_wheel newest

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
