# `make compare`, `make train` and `make test` are all that a fresh clone needs; each first installs what it needs into .venv.

PYTHON ?= python3
ARGS ?=
WHEELS ?= dist

BIN := .venv/bin
PIP_INSTALL := $(BIN)/python -m pip install --quiet --disable-pip-version-check -c constraints.txt
# The tests start Python many times, so bytecode caching is always enabled.
PYTEST := PYTHONDONTWRITEBYTECODE= OMP_NUM_THREADS=1 $(BIN)/python -m pytest
OWN_PYTHON := PYTHONDONTWRITEBYTECODE= OMP_NUM_THREADS=1 PYTHONPATH="$(CURDIR)/src$${PYTHONPATH:+:$$PYTHONPATH}" $(PYTHON)
GPU_JOBS ?= 6
GPU_TESTS ?= tests/gpu $(shell grep -rlE '^ *@(also_)?on_devices' tests --include 'test_*.py')
WINE := PYTHONDONTWRITEBYTECODE= OMP_NUM_THREADS=1 $(BIN)/python tests/support/wine.py
WINE_PYTEST := $(WINE) python -m pytest -n 2 --dist worksteal
# The part of `make test-wine` that `make test-all` runs. Of the library it leaves out whole runs, which are slow there,
# and the relay's contract, because a ZeroMQ message takes 10 ms under Wine on a busy machine.
# The runs of Linux with Windows are among the slow tests.
WINE_AVERAGING := $(addprefix averaging/,agreement compression model update_rule)
WINE_ELASTIC := $(addprefix elastic/,checkpoint lighthouse progress recording)
WINE_TESTS := tests/endtoend/test_windows_and_macos.py \
	$(addprefix tests/,algorithms network records system $(WINE_AVERAGING) $(WINE_ELASTIC)) \
	--deselect tests/network/transport/test_contract.py::TestZmqRelayed

.PHONY: install windows train compare test test-smoke test-all test-gpu benchmark-gpu test-wine check docs wheel

install: .venv/installed-dev

windows: .venv/installed-test  ## Windows' Python and PyTorch for Wine, or the reason why that is impossible
	@$(WINE) install

train: .venv/installed-train  ## digits on 4 local ranks; pass options as ARGS="--samples 20000"
	@$(BIN)/lasgd train --data digits --ranks 4 $(ARGS)

compare: .venv/installed-compare  ## the same job under synchronous SGD and lasgd on an emulated slow link, and on one machine
	@$(BIN)/lasgd compare --data digits --ranks 2 --algorithms sync_sgd,alone,lasgd \
	--condition link=50mbit --samples 6000 --evaluations 10 $(ARGS)

# Many tests wait for processes or the disk, so there are more workers than two cores.
test: .venv/installed-test  ## the tests that are not marked `slow`
	@$(PYTEST) -n 3 --dist worksteal -m "not slow"

test-smoke: install  ## the slow tests that are marked `smoke`: a few real runs of each kind
	@$(PYTEST) -n 3 --dist worksteal -m "slow and smoke" --durations 10

# Transformers preprocesses images differently if torchvision is installed, so its models are tested both ways.
test-all: test install .venv/vision windows  ## also frameworks, network namespaces, Wine, the browser and long runs with faults
	@$(PYTEST) -n 3 --dist worksteal -m slow
	@PYTHONPATH="$(CURDIR)/.venv/vision" \
	$(PYTEST) tests/lab/recipe/test_model_libraries.py -k "timm or torchvision or reproduces_the_run"
	@$(WINE_PYTEST) -m "not slow or windows" $(WINE_TESTS)

# These two take the PyTorch that $(PYTHON) has, and download nothing. The two timeouts add up to less than eight minutes.
test-gpu:  ## programs on emulated hosts with NCCL, and the tests that take a GPU in place of the simulated device
	@$(OWN_PYTHON) benchmarks/gpu/card.py
	@mkdir -p runs
	@$(OWN_PYTHON) -m pytest -m gpu -n $(GPU_JOBS) --dist load --maxschedchunk 1 --session-timeout 300 --timeout 160 \
	--outcomes runs/test-gpu.txt $(GPU_TESTS) $(ARGS)

benchmark-gpu:  ## the time and the worth of a step on one GPU; ARGS=--quick rehearses it on the simulated device
	@$(OWN_PYTHON) benchmarks/gpu/steps.py $(if $(findstring --quick,$(ARGS)),,--out runs/benchmark-gpu.json) $(ARGS)

test-wine: windows  ## the tests of `make test` and those marked `windows`, with Windows' Python
	@$(WINE_PYTEST) -m "not slow or windows"

check: install
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .
	@$(BIN)/pyright

docs: install  ## the documentation as a site: site/html/index.html
	@$(BIN)/python docs/site/build.py

wheel:
	@rm -rf build
	@$(PYTHON) -m pip wheel --quiet --disable-pip-version-check --no-deps --wheel-dir "$(WHEELS)" .
	@rm -rf build

# Their own folder lets the tests run both with and without them.
.venv/vision: constraints.txt | .venv/installed-dev
	@rm -rf $@
	@$(PIP_INSTALL) --no-deps --target $@ timm torchvision

# Installs the extra that the target names, again whenever the requirements change. All of them include `train`.
.venv/installed-%: pyproject.toml constraints.txt
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 12))' 2>/dev/null || { \
	echo "lasgd needs Python 3.12 or newer, and '$(PYTHON)' is not: $$($(PYTHON) --version 2>&1)." \
	"Choose another: make PYTHON=python3.14 install" >&2; exit 1; }
	@$(PYTHON) -c 'import ensurepip, venv' 2>/dev/null || { \
	echo "'$(PYTHON)' cannot create virtual environments; on Debian and Ubuntu: apt install python3-venv" >&2; exit 1; }
	@echo "installing into .venv; PyTorch is large, so the first time takes minutes"
	@$(PYTHON) -m venv .venv
	@$(PIP_INSTALL) -e ".[$*]"
	@touch $@ .venv/installed-train
