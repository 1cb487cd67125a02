name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  test-all:
    runs-on: ubuntu-latest
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      # The CUDA build of PyTorch and its libraries are large, and Wine has an environment of its own.
      - name: Free disk space
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet /opt/ghc
      # The runner already has a browser, Google Chrome.
      - name: Install the tools for emulated links, and Wine
        run: |
          sudo apt-get -q update
          sudo apt-get -q install -y --no-install-recommends \
            iproute2 nftables vde-wirefilter tcpdump wine wine64 binutils
      # Network namespaces need root. The runner's conda provides Windows' Python for Wine.
      - name: Run all tests, including Wine, the browser, fuzzing and long runs with faults
        run: sudo env "PATH=$PATH:$CONDA/condabin" make test-all

  # Without constraints.txt, pip takes the newest release of PyTorch, as it does for a user.
  newest-pytorch:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0  # the stored results are checked against the history of the update rule
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Free disk space
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet /opt/ghc
      - name: Install the tools for emulated hosts
        run: |
          sudo apt-get -q update
          sudo apt-get -q install -y --no-install-recommends \
            iproute2 nftables vde-wirefilter tcpdump openssh-server
      # The package comes first, so that no development dependency holds PyTorch back.
      - name: Install lasgd with the newest PyTorch
        run: |
          python -m venv .venv
          .venv/bin/pip install -e .
          .venv/bin/pip freeze | grep '^torch==' | tee "$RUNNER_TEMP/torch.txt"
          .venv/bin/pip install -c "$RUNNER_TEMP/torch.txt" -e ".[dev]"
      # Network namespaces need root.
      - name: Run the fast tests and the smoke tests
        run: >
          sudo env "PATH=$PATH" OMP_NUM_THREADS=1
          .venv/bin/python -m pytest -n 3 --dist worksteal -m "not slow or smoke"
