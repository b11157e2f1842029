# All targets use the environment in .venv. The first one creates it.
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
SEEDS ?= 2000
ROUNDS ?= 100
COMPOSE := build/compose
SEAWEEDFS := build/seaweedfs
# Tests that try many seeds or examples run a quarter of them.
PYTEST := COTERIE_TEST_CAMPAIGNS=short $(BIN)/python -m pytest
RELEASE := $(BIN)/python -m tools.release

.DEFAULT_GOAL := help
.PHONY: help install test lint types contracts quick rest alone peers integration release long sim chaos chaos-actors chaos-examples chaos-tasks chaos-celery chaos-full chaos-damage chaos-bits chaos-replicas chaos-clients chaos-deploys chaos-archive compose-files seaweedfs containers stress failover calm endurance bench demo wheel package docs reference screenshots proto clean

help:
	@echo "make test       linter, type checker, import contracts and the quick tests (creates the environment first)"
	@echo "make rest       the other tests that run in parallel; .ci/run runs all that CI does"
	@echo "make release    all that CI leaves out, for hours; it resumes (PARTS=--list, PARTS='sim tests/storage')"
	@echo "make demo       three processes survive the loss of their leader"
	@echo "make bench      benchmarks, beside similar systems"
	@echo "make package    build and check the source archive and the wheel, and run the demo with the wheel"
	@echo "make docs       the documentation as a web site, in build/site"
	@echo "make reference  regenerate the documentation that comes from the code"

$(BIN)/python:
	@$(PYTHON) -c 'import sys; sys.exit(0 if sys.version_info >= (3, 15) else "coterie needs Python 3.15 or later, got " + sys.version.split()[0] + ". Choose another one: make PYTHON=python3.15 ...")'
	@$(PYTHON) -m venv $(VENV)

# The demo needs only the product. The packages for development include it.
$(VENV)/.product: pyproject.toml | $(BIN)/python
	@echo "installing coterie into $(VENV), once"
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check -e .
	@touch $@

$(VENV)/.installed: pyproject.toml | $(BIN)/python
	@echo "installing coterie and the packages for development into $(VENV); this takes two minutes, once"
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check $(PIP_FLAGS) -e '.[dev]'
	@touch $@ $(VENV)/.product

install: $(VENV)/.installed

lint: install
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .

types: install
	$(BIN)/mypy -p coterie
	$(BIN)/mypy examples tools/release.py

contracts: install
	$(BIN)/lint-imports --no-cache

# tests/support/levels.py decides which tests belong to `quick`, `rest` and `alone`.
# The first command compiles the tests, which each worker would otherwise do at the same time. The second one reports the errors.
quick: install
	@$(PYTEST) --level quick --collect-only -qq >/dev/null || true
	$(PYTEST) --level quick -n 4 --dist worksteal

rest: install
	@$(PYTEST) --level ci --collect-only -qq >/dev/null || true
	$(PYTEST) --level ci -n auto --dist worksteal

alone: install
	$(PYTEST) --level alone

$(COMPOSE)/bin/docker-compose:
	micromamba create --quiet --yes --prefix $(abspath $(COMPOSE)) --override-channels --channel conda-forge docker-compose

ifeq ($(shell command -v micromamba),)
compose-files:
	@echo "skipping Compose's check of the files in deploy/; install micromamba to run it"
else
compose-files: install $(COMPOSE)/bin/docker-compose
	PATH="$(abspath $(COMPOSE))/bin:$$PATH" $(BIN)/python -m pytest tests/deploy/test_compose_files.py
endif

$(SEAWEEDFS)/bin/weed:
	micromamba create --quiet --yes --prefix $(abspath $(SEAWEEDFS)) --override-channels --channel conda-forge 'seaweedfs>=4.18'

ifeq ($(shell command -v micromamba),)
seaweedfs:
	@echo "not installing SeaweedFS, which the tests of the archive's bucket need; install micromamba first"
else
seaweedfs: $(SEAWEEDFS)/bin/weed
endif

test: install
	@$(MAKE) --no-print-directory --keep-going -j 2 quick lint contracts types

# The tests build the Go peers themselves. This target only does it ahead of time. GOGC saves the compiler's time.
peers:
	cd tests/interop/go && export CGO_ENABLED=0 GOWORK=off GOGC=400 && go build ./...

# The upgrade from the previous release, its examples, and a cluster with Go peers. More workers would starve the upgrades.
integration: install
	$(BIN)/python -m pytest -n 3 --dist worksteal --durations 5 -m integration tests/features/upgrades tests/interop

# tools/release.py declares the parts. PARTS has its arguments.
release: install seaweedfs
	$(RELEASE) $(PARTS)

long: release

sim: install
	$(BIN)/python -m tests.sim --seeds $(SEEDS)

chaos: install
	$(BIN)/python -m tests.chaos --rounds $(ROUNDS)

# These four are groups of the release's parts.
chaos-actors: install
	$(RELEASE) $@

chaos-examples: install
	$(RELEASE) $@

chaos-celery: install
	$(RELEASE) $@

chaos-full: install
	$(RELEASE) $@

chaos-tasks: install
	$(BIN)/python -m tests.chaos.tasks

chaos-damage: install
	$(BIN)/python -m tests.chaos.damage

chaos-bits: install
	$(BIN)/python -m tests.chaos.damage.sweep

chaos-clients: install
	$(BIN)/python -m tests.chaos.remote

chaos-replicas: install
	$(BIN)/python -m tests.chaos.replicas

chaos-deploys: install
	$(BIN)/python -m tests.chaos.deploys

chaos-archive: install seaweedfs
	$(BIN)/python -m tests.chaos.archive

# This needs only Python's standard library, so it runs on a machine that has Docker and no .venv.
containers:
	$(PYTHON) -m tests.chaos.containers

failover: install
	$(BIN)/python -m tests.chaos.failover

calm: install
	$(BIN)/python -m tests.chaos.calm

endurance: install
	$(BIN)/python -m tests.chaos.endurance

stress: install
	$(BIN)/python -m tests.chaos.stress

bench: install
	$(BIN)/python -m benchmarks

demo: $(VENV)/.product
	$(BIN)/python -m examples.demo

wheel: install
	rm -rf build/dist build/trial
	$(BIN)/python -m build --quiet --outdir build/dist
	$(BIN)/twine check --strict build/dist/*
	$(PYTHON) -m venv build/trial
	build/trial/bin/python -m pip install --quiet --disable-pip-version-check build/dist/*.whl

# The demo runs in another directory, so that it imports the wheel and not the clone.
package: wheel
	cp -R examples build/trial/
	cd build/trial && bin/python -m examples.demo --isolation process

screenshots: install
	SCREENSHOTS=docs/images $(BIN)/python -m pytest -m long tests/features/management/test_status_page.py tests/features/management/test_incidents_page.py

reference: install
	$(BIN)/python -m tools.generate_configuration
	$(BIN)/python -m tools.generate_cli_reference
	$(BIN)/python -m tools.generate_api
	$(BIN)/python -m tools.generate_warnings
	$(BIN)/python -m tools.generate_import_diagram
	$(BIN)/python -m tools.generate_screenshots
	$(BIN)/python -m tools.public_surface

docs: install
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build

proto: install
	$(BIN)/python -m tools.generate_proto

clean:
	rm -rf build .venv *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis
