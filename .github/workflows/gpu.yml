name: GPU

# This workflow has never run, because the project has no runner with a GPU.
on:
  workflow_dispatch:
    inputs:
      runner:
        description: The label of a Linux runner with one or more NVIDIA GPUs
        default: gpu

permissions:
  contents: read

jobs:
  gpu:
    runs-on: ${{ inputs.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make install .venv/vision
      - run: sudo PYTHONPATH="$PWD/.venv/vision" make test-gpu PYTHON=.venv/bin/python
      - if: ${{ !cancelled() }}
        run: sudo PYTHONPATH="$PWD/.venv/vision" make benchmark-gpu PYTHON=.venv/bin/python
      - if: ${{ !cancelled() }}
        run: .venv/bin/lasgd run --ranks 2 -- .venv/bin/lasgd selftest
      - if: ${{ !cancelled() }}
        run: cat lasgd-selftest.txt
