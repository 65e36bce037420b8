# Every target sets up what it needs: Python (3.11 or newer) and make are enough on a fresh machine, and for the tests
# bash and curl.
PYTHON ?= python3
SEEDS ?= 100
VENV := .venv
BIN := $(VENV)/bin
READY := $(VENV)/.ready
PYTEST := $(BIN)/python -m pytest --durations=10

# Which folder imports which, and the like: `make lint` checks that.
STRUCTURE := tests/test_architecture.py

.PHONY: demo test test-real test-simulated test-slow bytecode lint simulate docs release foreign-suites windows clean

demo: $(VENV)/.demo
	$(BIN)/python -m examples.demo

# The demo needs nothing but the package itself.
$(VENV)/.demo: pyproject.toml
	$(PYTHON) -m venv $(VENV)
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --editable .
	touch $@

test: $(READY)
	$(MAKE) --jobs=3 --output-sync=target lint test-real test-simulated

test-real: bytecode
	$(PYTEST) --numprocesses=3 --dist=loadfile -m "not slow and not simulated" --ignore=$(STRUCTURE)

test-slow: bytecode
	$(PYTEST) --numprocesses=4 --dist=loadfile -m slow

# Only the files that have such tests, because importing all the others takes long.
test-simulated: bytecode
	$(PYTEST) -m simulated $$(grep -rl --include='test_*.py' mark.simulated tests)

# The tests start hundreds of interpreters. With PYTHONDONTWRITEBYTECODE, each of them would compile the package.
bytecode: $(READY)
	$(BIN)/python -m compileall -q -j0 -x '/test_' replidict tests examples benchmarks

lint: $(READY)
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/python -m pytest $(STRUCTURE)

simulate: $(READY)
	$(BIN)/python -m tests.simulator --seeds $(SEEDS)

docs: $(VENV)/.docs
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --strict
	! grep -rlE '<(script|link|img|iframe)[^>]* (src|href)="?(https?:)?//' site --include='*.html'  # nothing from elsewhere
	! grep -lE 'Unpicklable|Internals|DictCore' site/reference/*.html  # no internal classes

$(VENV)/.docs: $(READY)
	$(BIN)/python -m pip install --quiet --group docs
	touch $@

# The tests of Django and others, for those of `replidict.contrib`; without them some tests are skipped.
foreign-suites: $(READY)
	$(BIN)/python -m tests.contrib.foreign_suites

# Python for Windows under Wine: see tools/windows.py.
windows: $(READY)
	$(BIN)/mypy --platform win32 replidict
	$(BIN)/python -m pip install --quiet uv
	$(BIN)/python -m tools.windows

release: $(READY)
	$(BIN)/python -m pip install --quiet --group release
	$(BIN)/python -m tools.release

$(READY): pyproject.toml
	$(PYTHON) -m venv $(VENV)
	$(BIN)/python -m pip install --quiet --upgrade pip
	$(BIN)/python -m pip install --quiet --group dev --editable '.[serve,django,apscheduler,tooz,cachelib,limits,key-value,patroni]'
	touch $@

clean:
	rm -rf $(VENV)
