# make demo | install | install-tests | test | check | docs | reference | soak | swarm | recording | notebooks | clean
#
# Everything is installed into .venv in this folder; data sets are kept in ~/.cache/gossip. Stamp files record
# that the virtual environment is up to date, so nothing is installed twice.

# Tests start hundreds of processes. Without cached bytecode, each would spend seconds compiling its imports.
unexport PYTHONDONTWRITEBYTECODE

# The Python of .python-version, for which all requirements have wheels. If there is none, python3 has uv fetch it.
VERSION := $(shell cat $(dir $(MAKEFILE_LIST)).python-version)
PRINT_VERSION := import sys, venv, ensurepip; print(*sys.version_info[:2], sep=".")
version_of = $(shell $(1) -c '$(PRINT_VERSION)' 2>/dev/null)
PYTHON ?= $(if $(call version_of,python$(VERSION)),python$(VERSION),python3)
IS_MAC := $(filter Darwin,$(shell uname -s))
BIN := .venv/bin
RUNTIME := .venv/installed
DEV := .venv/installed-dev
ANALYSIS := .venv/installed-analysis
TORCH := .venv/tried-torch
DOCS := .venv/docs/installed
SOURCES := requirements.txt pyproject.toml setup.py
# --no-compile saves time: Python later compiles only the modules that are imported.
# --prefer-binary takes an older wheel rather than a newer release that would need a compiler.
INSTALL := -m pip --disable-pip-version-check install --quiet --no-compile --prefer-binary
PIP = $(BIN)/python $(INSTALL)
# pip uses one core. Meanwhile another core compiles kernels, which need only Numba; gossip demo compiles the rest.
KERNELS = from gossip.builtin.kernels import step; from gossip.kernels import compiling; compiling.link()
PYTEST = $(BIN)/python -m pytest -p seconds_by_group
CORES := $$(getconf _NPROCESSORS_ONLN)
# One worker more than there are cores, since tests with real processes wait for half of their time.
WORKERS := -n $$(($(CORES) + 1))
# tests/torch has only slow tests, and importing it takes as long as importing all others.
FAST := $(WORKERS) --dist worksteal --ignore tests/torch
# Tests that share an expensive fixture (xdist_group) go to the same worker. They start in the order of tests/conftest.py.
SLOW := $(WORKERS) --dist loadgroup --no-loadscope-reorder -rfEs --durations=12 --durations-min=30
CHECKED := "(slow or root) and not soak"

NEEDED = this needs Python with venv, and git; on Debian or Ubuntu: sudo apt-get install git make python3 python3-venv
FETCH_PYTHON = echo "looking for Python $(VERSION) with uv, which downloads it if need be ..."; \
	tools=$$(mktemp -d) && trap 'rm -r "$$tools"' EXIT && $(PYTHON) -m venv "$$tools" && "$$tools/bin/python" $(INSTALL) uv && \
	"$$tools/bin/uv" run --quiet --no-project --python $(VERSION) python

.PHONY: demo install install-tests test check docs reference soak swarm recording notebooks clean

demo: $(RUNTIME)
	@$(BIN)/gossip demo

install: $(RUNTIME)

install-tests: $(ANALYSIS) $(TORCH)

# Changed kernels are compiled here once; each worker of pytest would compile them for itself. mypy runs beside the tests,
# and reports after them.
test: $(DEV)
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	@$(BIN)/mypy >.venv/mypy.log 2>&1 & mypy=$$!; $(BIN)/gossip warmup >/dev/null; $(PYTEST) $(FAST); tests=$$?; \
		wait $$mypy; types=$$?; sed 's/^/mypy: /' .venv/mypy.log; exit $$((tests | types))

# Simulations run in virtual time, so they can take the CPU time that the other tests leave while they wait. They report
# after those. Their time limit is long, since they may get next to no CPU time for minutes.
check: install-tests docs
	@nice -n 19 $(PYTEST) $(SLOW) -n $(CORES) -m $(CHECKED) --timeout 3600 tests/sim >.venv/sim.log 2>&1 & simulations=$$!; \
		$(PYTEST) $(SLOW) -m $(CHECKED) --ignore tests/sim; tests=$$?; \
		wait $$simulations; simulated=$$?; cat .venv/sim.log; exit $$((tests | simulated))

soak: install-tests
	$(PYTEST) $(SLOW) -m soak

# Always a full build: Sphinx would neither notice changed code nor repeat the warnings of unchanged pages.
docs: $(DOCS)
	rm -rf build/docs build/doctrees
	.venv/docs/bin/python -m sphinx --quiet --fail-on-warning --conf-dir docs --doctree-dir build/doctrees . build/docs
	@echo "open build/docs/index.html"

# Regenerates the reference pages of commands and experiment keys, which are committed.
reference: $(RUNTIME)
	$(BIN)/python docs/generate.py

# Simulates swarms with random faults, one for each seed: make swarm SEEDS=10000
SEEDS ?= 1000
swarm: $(RUNTIME)
	$(BIN)/gossip simulate --trials $(SEEDS)

recording: $(RUNTIME)
	rm -rf build/recording
	$(BIN)/gossip demo --run-dir build/recording
	$(BIN)/python analysis/record.py build/recording docs/demo.svg

# Runs each notebook, and saves it with its outputs.
notebooks: $(ANALYSIS)
	$(BIN)/python analysis/notebooks/build.py

# Does not delete the training runs in runs/.
clean:
	rm -rf .venv build dist *.egg-info gossip/_datasets gossip/_experiments .pytest_cache .mypy_cache .ruff_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

$(RUNTIME): $(SOURCES) | $(BIN)/pip
	@echo "installing into .venv (about 375 MB, once) ..."
	@$(PIP) $$(grep -o -m 1 '^numba>=[0-9.]*' requirements.txt)
	@$(BIN)/python -c "$(KERNELS)" >/dev/null 2>&1 & compiling=$$!; \
		$(PIP) --editable .; failed=$$?; kill $$compiling 2>/dev/null; exit $$failed
	@touch $@

# The kernels are compiled while pip installs the tools, and collecting the tests compiles the modules that they import.
# If either fails, the tests say why.
$(DEV): $(SOURCES) | $(BIN)/pip
	@echo "installing with the tools for tests into .venv (about 525 MB, once) ..."
	@$(PIP) --requirement requirements.txt
	@$(BIN)/python -m gossip warmup >/dev/null 2>&1 & $(PIP) --editable '.[dev,board]'; failed=$$?; \
		$(PYTEST) $(FAST) --collect-only >/dev/null 2>&1; wait; exit $$failed
	@touch $@ $(RUNTIME)

# What ultralytics needs to train. Its own list has OpenCV with a GUI, and torchvision, which takes long to import.
# tests/commands/programs/stand_ins replaces torchvision.
ULTRALYTICS_NEEDS := opencv-python-headless polars psutil requests ultralytics-thop

# The libraries that gossip has hooks for. The tests of one that cannot be installed are skipped.
$(TORCH): | $(ANALYSIS)
	@echo "installing PyTorch, JAX and TensorFlow for their tests into .venv (about 8 GB, once) ..."
	@$(PIP) torch || echo "no PyTorch for this Python here: its tests are skipped"
	@! $(BIN)/python -c 'import torch' 2>/dev/null || $(PIP) transformers accelerate lightning peft opacus
	@! $(BIN)/python -c 'import torch' 2>/dev/null || { $(PIP) $(ULTRALYTICS_NEEDS) && $(PIP) --no-deps 'ultralytics==8.4.*'; }
	@$(PIP) --editable '.[arrays-examples]' || echo "no JAX for this Python here: its tests are skipped"
	@$(PIP) tensorflow$(if $(IS_MAC),,-cpu) || echo "no TensorFlow for this Python here: its tests are skipped"
	@$(PIP) scipy attrs absl-py && $(PIP) --no-deps 'dp-accounting==0.7.*'  # it pins old versions of common packages
	@touch $@

# Waits for $(DEV), because two pip processes must not write to one environment at once.
$(ANALYSIS): $(SOURCES) | $(DEV)
	@echo "installing matplotlib, notebooks, ONNX and a cloud for tests into .venv (about 500 MB, once) ..."
	@$(PIP) --editable '.[analysis,clouds,browser,onnx,onnxruntime,wheels]' tensorboard mlflow-skinny wandb
	@touch $@

# An environment of its own: Sphinx needs a newer docutils than awscli, of the extra `clouds`, allows.
$(DOCS): $(SOURCES) | $(BIN)/pip
	@echo "installing Sphinx into .venv/docs (about 450 MB, once) ..."
	@$(BIN)/python -m venv .venv/docs
	@.venv/docs/bin/python $(INSTALL) --editable '.[docs]'
	@touch $@

# venv creates pip last, so an environment whose creation was interrupted is created again.
$(BIN)/pip:
	$(if $(and $(shell command -v git),$(call version_of,$(PYTHON))),,$(error $(NEEDED)))
	@$(if $(filter $(VERSION),$(call version_of,$(PYTHON))),$(PYTHON),$(FETCH_PYTHON)) -m venv .venv
