# Every target sets up what it needs: Python (3.11 or newer) and make are enough on a fresh machine, and for the tests
# bash and curl. Use nothing here that GNU make 3.81 lacks, because macOS has that.
IS_RECENT := -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2> /dev/null
PYTHONS := python3 python3.15 python3.14 python3.13 python3.12 python3.11 python
PYTHON ?= $(shell for each in $(PYTHONS); do $$each $(IS_RECENT) && echo $$each && break; done)
SEEDS ?= 100
VENV := .venv
BIN := $(VENV)/bin
# When the system upgrades its Python, the environment's still starts, but looks for packages in a folder that is missing.
HAS_PACKAGES := -c 'import os, sys, sysconfig; sys.exit(not os.path.isdir(sysconfig.get_path("purelib")))'
IS_USABLE = $(shell $(BIN)/python $(IS_RECENT) && $(BIN)/python $(HAS_PACKAGES) && echo yes)
READY := $(VENV)/.ready
BYTECODE := $(VENV)/.bytecode
LOCK := constraints.txt
PIP := $(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile --constraint $(LOCK)
INSTALL := $(PIP) --build-constraint $(LOCK)
PYTEST := $(BIN)/python -m pytest --durations=10 -rfEs
# Each worker takes whole files, in the order that tests/conftest.py gives them.
BY_FILE := --dist=loadfile --no-loadscope-reorder

# Keeps the output of parallel targets apart, if this make can.
SYNC := $(if $(filter output-sync,$(.FEATURES)),--output-sync=target)

# The test files that match a pattern. Importing all the others takes long.
files_with = $$(grep -rlE --include='test_*.py' '$(1)' tests)

# Modules are compiled when they are first imported. The tests start hundreds of interpreters, which must not repeat that.
unexport PYTHONDONTWRITEBYTECODE

# Which folder imports which, and the like: `make lint` checks that.
STRUCTURE := tests/test_architecture.py

# What `make test-quick` runs: the state machine, Raft, the storage and the dict.
CORE := tests/fsm tests/raft tests/messages tests/local_copy tests/storage/test_store.py tests/storage/test_wal.py \
	tests/node/test_cluster.py::test_restart_of_all tests/api/test_dict.py tests/aio/test_async_dict.py

.PHONY: demo bench test test-quick test-real test-simulated test-slow test-slow-real test-slow-simulated
.PHONY: lint types simulate mutate docs release foreign-suites windows lock clean new-venv

demo: $(VENV)/.package
	$(BIN)/python -m examples.demo

bench: $(VENV)/.package
	$(BIN)/python -m benchmarks latency

test-quick: $(VENV)/.smoke
	$(PYTEST) --numprocesses=3 $(BY_FILE) -m "not slow" $(CORE)

# Types come first, because some tests run mypy, too, and use its cache.
test: $(READY)
	$(MAKE) --jobs=2 $(SYNC) types $(BYTECODE)
	$(MAKE) --jobs=3 $(SYNC) lint test-real test-simulated

test-real: $(BYTECODE)
	$(PYTEST) --numprocesses=3 $(BY_FILE) -m "not slow and not simulated" --ignore=$(STRUCTURE)

test-simulated: $(BYTECODE)
	$(PYTEST) -m "simulated and not slow" $(call files_with,mark.simulated)

test-slow: $(BYTECODE)
	$(MAKE) --jobs=2 $(SYNC) test-slow-real test-slow-simulated

test-slow-real: $(BYTECODE)
	$(PYTEST) --numprocesses=4 $(BY_FILE) -m "slow and not simulated" \
		$(call files_with,mark.(mostly_)?slow|any_dict|dict_of_module|KINDS_BY_SPEED)

# These tests only get the CPU time that others leave, so one of them may have to wait for as long as all others take.
test-slow-simulated: $(BYTECODE)
	nice -n 19 $(PYTEST) --numprocesses=2 --dist=worksteal -o faulthandler_timeout=2400 -m "slow and simulated" \
		$(call files_with,mark.simulated)

# Compile the tests and what they import once, instead of in all workers at the same time.
$(BYTECODE): $(READY)
	$(BIN)/python -m compileall -q -x '/test_' replidict tests examples benchmarks
	$(BIN)/python -m pytest --collect-only --quiet > $@.log || { cat $@.log; false; }
	touch $@

lint: types
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/python -m pytest $(STRUCTURE)

types: $(READY)
	$(BIN)/mypy

simulate: $(READY)
	$(BIN)/python -m tests.simulator --seeds $(SEEDS)

mutate: $(READY)
	$(BIN)/python -m tools.mutation $(FILE)

docs: $(VENV)/.group-docs
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --strict
	! grep -rlE '<(script|link|img|iframe)[^>]* (src|href)="?(https?:)?//' site --include='*.html'  # nothing from elsewhere
	! grep -lE 'Unpicklable|Internals|DictCore' site/reference/api/*.html  # no internal classes

# The tests of Django and others, for those of `replidict.contrib`; without them some tests are skipped.
foreign-suites: $(READY)
	$(BIN)/python -m tests.contrib.foreign_suites

# Python for Windows under Wine: see tools/windows.py.
windows: $(READY)
	$(BIN)/mypy --platform win32 replidict
	$(PIP) uv
	$(BIN)/python -m tools.windows

release: $(VENV)/.group-release
	$(BIN)/python -m tools.release

# Run this after a change of the dependencies. It keeps the other versions, unless you add UPGRADE=--upgrade.
lock:
	$(create_venv)
	$(PIP) uv
	$(BIN)/uv pip compile pyproject.toml --quiet --universal --python-version 3.11 --all-extras $(UPGRADE) \
		$(addprefix --group=,dev smoke docs release install) \
		--no-annotate --custom-compile-command 'make lock' --output-file $(LOCK)

# An environment whose Python is too old, upgraded or gone is replaced.
define create_venv
$(if $(shell $(or $(PYTHON),false) $(IS_RECENT) && echo found),,$(error Found no Python 3.11 or newer. Install one, or name it: make $(MAKECMDGOALS) PYTHON=/path/to/python))
$(PYTHON) -m venv $(if $(IS_USABLE),,--clear) $(VENV)
endef

$(VENV)/.package: pyproject.toml $(LOCK) $(if $(IS_USABLE),,new-venv)
	$(create_venv)
	$(PIP) pip
	$(INSTALL) --editable .
	touch $@

$(VENV)/.smoke: $(VENV)/.package
	$(INSTALL) --group smoke
	touch $@

$(READY): $(VENV)/.package
	$(INSTALL) --group dev --editable '.[serve,archive,django,apscheduler,tooz,cachelib,limits,key-value,patroni]'
	touch $@

$(VENV)/.group-%: $(READY)
	$(INSTALL) --group $*
	touch $@

clean:
	rm -rf $(VENV)
