# `make demo` and `make test` are all that a fresh clone needs; each installs what it needs into .venv.

# The Python of .python-version, or else another supported one. If there is none, check_machine.py says how to get one.
SUITS := -c 'import sys; sys.exit(not (3, 14) <= sys.version_info[:2] <= (3, 15) or sys.version_info[:3] == (3, 14, 1))'
PYTHON ?= $(shell for one in python3.14 python3 python3.15; do \
	$$one $(SUITS) 2>/dev/null && echo $$one && exit; done; echo python3)
VENV := .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.setup-done
DEMO_STAMP := $(VENV)/.demo-done
# Python compiles a module at its first import, which is far less work than compiling all that is
# installed. Many container images forbid it to keep the result.
INSTALL := $(BIN)/python -m pip install -qq --disable-pip-version-check --no-compile -c constraints.txt
unexport PYTHONDONTWRITEBYTECODE
# More arguments for pip when it installs torch, for example another index with CPU-only builds.
# Such an index is no mirror of PyPI, so the dependencies of torch are installed with the rest.
TORCH_ARGS ?=
ARGS ?=
PYTEST := $(BIN)/python -m pytest -rfEs
# Several processes share the tests, a file at a time, except for slow ones that need a quiet machine.
SHARED := $(PYTEST) --dist loadfile
ALONE := slow and (quiet or netns or docker)
LATER := slow or thorough
# All chosen tests may be slow, or none: pytest's exit code is 5 then.
OR_NONE := || [ $$? -eq 5 ]

.DEFAULT_GOAL := help
.PHONY: help setup demo test test-all test-slow test-alone test-environments check format bench docs dist clean

help:  ## this list
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:[^#]*## /\t/' | expand -t 19

setup: $(STAMP)  ## make .venv and install everything at the pinned versions

# A .venv that works keeps its Python: another one would replace its settings, but not its programs.
$(DEMO_STAMP): pyproject.toml constraints.txt scripts/check_machine.py
	@if $(BIN)/python $(SUITS) 2>/dev/null && $(BIN)/python -c 'import ssl' 2>/dev/null; then \
		$(BIN)/python -c 'import pip' 2>/dev/null || $(BIN)/python -m ensurepip >/dev/null; \
	else \
		$(PYTHON) scripts/check_machine.py && echo "Creating $(VENV)" && $(PYTHON) -m venv --clear $(VENV); \
	fi
	@echo "Installing torch; with CUDA, that is a download of several GB"
	@$(INSTALL) --no-deps $(TORCH_ARGS) torch
	@echo "Installing p2pfl-torrent and its dependencies"
	@$(INSTALL) -e '.[demo,docker,plots]'
	@touch $@

# Collecting the tests compiles all that they import. Otherwise each process of the first run would.
$(STAMP): $(DEMO_STAMP)
	@echo "Installing the packages for tests and development"
	@$(INSTALL) -e '.[demo,dev,docker,plots,tensorboard]'
	@cd $(VENV) && ln -sfn lib/python3*/site-packages/p2pfl_torrent_bundled bundled
	@echo "Compiling the kernels and the tests"
	@$(PYTEST) --collect-only -p no:cacheprovider >/dev/null 2>&1 & \
		$(BIN)/python scripts/install_kernels.py && wait
	@touch $@

RING := --mode swarm --topology ring --announcements pubsub --importance snip --deadline 3 --slow-link 96kbit
# With these options in ARGS, the ring's topology, deadline and link would not fit.
OTHER_DEMOS := --mode% --graph% --connections% --recipe%
demo: $(DEMO_STAMP)  ## six peers learn on a ring, one of them on a slow link (ARGS='--peers 4' changes it)
	$(BIN)/p2pfl-torrent demo --peers 6 --rounds 8 $(if $(filter $(OTHER_DEMOS),$(ARGS)),,$(RING)) $(ARGS)

# A third process uses the time in which real peers wait. Property tests try a quarter of their examples.
test: setup  ## the fast tests (ARGS='tests/core -k picker' for some)
	TEST_EXAMPLES=$${TEST_EXAMPLES:-25} $(SHARED) --numprocesses 3 -m "not ($(LATER))" $(ARGS) $(OR_NONE)

test-all: export TEST_EXAMPLES ?= 100
test-all: test test-slow test-alone  ## those, then the rest: further cases, fleets, kills, learning runs

test-slow: setup
	$(SHARED) --numprocesses 2 -m "($(LATER)) and not ($(ALONE))" $(ARGS) $(OR_NONE)

test-alone: setup
	$(PYTEST) -m "$(ALONE)" $(ARGS) $(OR_NONE)

test-environments: setup  ## chosen tests with Python 3.15, Wine, ARM, netem and the recipes (ARGS=python315 for one)
	$(BIN)/python -m tests.environments $(ARGS)

check: setup  ## lint, format, imports and types
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/lint-imports --no-cache
	$(BIN)/mypy

format: setup  ## put imports and layout in order
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

bench: setup  ## run a benchmark: make bench ARGS='transport --json transport.json'
	$(BIN)/python -m benchmarks $(ARGS)

dist: setup  ## the wheel and the source distribution of a release
	rm -rf dist
	$(BIN)/python -m build

docs: $(VENV)/.docs-done  ## build the documentation as a site: build/site/index.html
	$(BIN)/python -m sphinx --quiet --fail-on-warning --keep-going docs build/site

$(VENV)/.docs-done: $(STAMP)
	$(INSTALL) -e '.[docs]'
	@touch $@

clean:  ## remove what was built and cached, .venv included
	rm -rf $(VENV) build dist .mypy_cache .pytest_cache .ruff_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
