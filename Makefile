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
# pip installs uv, and uv everything else. Like pip, it then trusts the system's certificates.
UV := $(BIN)/uv
GET_UV := -m pip --disable-pip-version-check install --quiet --only-binary uv 'uv>=0.14'
install_into = $(UV) pip install --quiet --system-certs --python $(1)/bin/python
INSTALL = $(call install_into,.venv)
PYTEST = $(BIN)/python -m pytest -p seconds_by_group
CORES := $$(getconf _NPROCESSORS_ONLN)
# One worker more than there are cores, since tests with real processes wait for half of their time.
WORKERS := -n $$(($(CORES) + 1))
# tests/torch has only slow tests, and importing it takes as long as importing all others.
FAST := $(WORKERS) --dist worksteal -rfEs --ignore tests/torch
# Tests that share an expensive fixture (xdist_group) go to the same worker. They start in the order of tests/conftest.py.
SLOW := $(WORKERS) --dist loadgroup --no-loadscope-reorder -rfEs --durations=12 --durations-min=30
CHECKED := "(slow or root) and not soak"

NEEDED = this needs Python with venv, and git; on Debian or Ubuntu: sudo apt-get install git make python3 python3-venv
FETCH_PYTHON = echo "looking for Python $(VERSION) with uv, which downloads it if need be ..."; \
	tools=$$(mktemp -d) && trap 'rm -r "$$tools"' EXIT && $(PYTHON) -m venv "$$tools" && "$$tools/bin/python" $(GET_UV) && \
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
	@$(BIN)/mypy >.venv/mypy.log 2>&1 & mypy=$$!; $(BIN)/gossip warmup >/dev/null; \
		$(PYTEST) $(FAST) --seconds .venv/seconds-test.txt; tests=$$?; \
		wait $$mypy; types=$$?; sed 's/^/mypy: /' .venv/mypy.log; exit $$((tests | types))

# Simulations run in virtual time, so they can take the CPU time that the other tests leave while they wait. They report
# after those. Their time limit is long, since they may get next to no CPU time for minutes.
check: install-tests docs
	@nice -n 19 $(PYTEST) $(SLOW) -n $(CORES) -m $(CHECKED) --timeout 3600 --seconds .venv/seconds-sim.txt tests/sim \
		>.venv/sim.log 2>&1 & simulations=$$!; \
		$(PYTEST) $(SLOW) -m $(CHECKED) --seconds .venv/seconds-check.txt --ignore tests/sim; tests=$$?; \
		wait $$simulations; simulated=$$?; cat .venv/sim.log; exit $$((tests | simulated))

# All of it, or the part that a change needs: make soak TESTS=tests/torch
soak: install-tests
	$(PYTEST) $(SLOW) -m soak --seconds .venv/seconds-soak.txt $(TESTS)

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

$(RUNTIME): $(SOURCES) | $(UV)
	@echo "installing into .venv (about 375 MB, once) ..."
	@$(INSTALL) --editable .
	@touch $@

# Collecting the tests compiles the modules that they import, which each worker of pytest would do for itself. If that
# or the kernels fail, the tests say why.
$(DEV): $(SOURCES) | $(UV)
	@echo "installing with the tools for tests into .venv (about 525 MB, once) ..."
	@$(INSTALL) --editable '.[dev,board]'
	@$(BIN)/gossip warmup >/dev/null 2>&1 & $(PYTEST) $(FAST) --collect-only >/dev/null 2>&1; wait
	@touch $@ $(RUNTIME)

# What ultralytics needs to train. Its own list has OpenCV with a GUI, and torchvision, which takes long to import.
# tests/commands/programs/stand_ins replaces torchvision.
ULTRALYTICS_NEEDS := opencv-python-headless polars psutil requests ultralytics-thop

# The libraries that gossip has hooks for. Some have no build for every system, and their tests are then skipped.
$(TORCH): | $(ANALYSIS)
	@echo "installing PyTorch, JAX and TensorFlow for their tests into .venv (about 8 GB, once) ..."
	@{ $(INSTALL) torch transformers accelerate lightning peft opacus $(ULTRALYTICS_NEEDS) && \
		$(INSTALL) --no-deps 'ultralytics==8.4.*'; } || $(call missing,PyTorch)
	@$(INSTALL) --editable '.[arrays-examples]' || $(call missing,JAX)
	@$(INSTALL) tensorflow$(if $(IS_MAC),,-cpu) || $(call missing,TensorFlow)
	@$(INSTALL) scipy attrs absl-py && $(INSTALL) --no-deps 'dp-accounting==0.7.*'  # it pins old versions of common packages
	@$(PYTEST) -m $(CHECKED) --collect-only >/dev/null 2>&1 || true  # compiles these libraries, as for $(DEV)
	@touch $@

# In CI, a library that is missing is a failure.
missing = { echo "$(1) could not be installed, so its tests cannot run"; test -z "$$CI"; }

$(ANALYSIS): $(SOURCES) | $(DEV)
	@echo "installing matplotlib, notebooks, ONNX and a cloud for tests into .venv (about 500 MB, once) ..."
	@$(INSTALL) --editable '.[analysis,clouds,browser,onnx,onnxruntime,wheels]' tensorboard mlflow-skinny wandb
	@touch $@

# An environment of its own: Sphinx needs a newer docutils than awscli, of the extra `clouds`, allows.
$(DOCS): $(SOURCES) | $(UV)
	@echo "installing Sphinx into .venv/docs (about 450 MB, once) ..."
	@$(BIN)/python -m venv --without-pip .venv/docs
	@$(call install_into,.venv/docs) --editable '.[docs]'
	@touch $@

# uv comes last, so an environment whose creation was interrupted is created again.
$(UV):
	$(if $(and $(shell command -v git),$(call version_of,$(PYTHON))),,$(error $(NEEDED)))
	@$(if $(filter $(VERSION),$(call version_of,$(PYTHON))),$(PYTHON),$(FETCH_PYTHON)) -m venv .venv
	@$(BIN)/python $(GET_UV)
