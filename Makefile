# All targets use the environment in .venv. The first one creates it.
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
SEEDS ?= 2000
ROUNDS ?= 100
WORKERS ?= 4
LOWEST := build/lowest
NEWEST := build/newest
COMPOSE := build/compose
# The tests of actors, values and tasks that `make newest` chooses from, and the packages that they import.
NEWEST_TESTS := tests/unit/actors/service tests/features/actors tests/features/tasks
NEWEST_PACKAGES := django freezegun gevent httpx hypothesis numpy pytest pytest-timeout pytest-xdist sqlmodel
# Tests that try many seeds or examples run a quarter of them.
PYTEST := COTERIE_TEST_CAMPAIGNS=short $(BIN)/python -m pytest
# In this mode, pytest-xdist repeats a test whose worker has crashed.
BY_FILE := --dist loadfile --max-worker-restart 1
# The slow tests that CI runs: upgrades, Go peers, and the examples of earlier releases.
INTEGRATION := tests/features/upgrades/test_upgrade.py tests/features/upgrades/test_upgrade_tasks.py tests/interop tests/features/upgrades/test_earlier_examples.py
# Of those, `make long` runs these instead. CI has the releases before and after them.
UPGRADE := tests/features/upgrades/test_upgrade_tasks.py::test_a_rolling_upgrade_loses_no_task_record_or_key_and_keeps_locks_and_jobs
EXAMPLE := tests/features/upgrades/test_earlier_examples.py::test_an_earlier_example_runs
MIDDLE_RELEASES := '$(UPGRADE)[0.3.0]' '$(UPGRADE)[0.4.0]' '$(UPGRADE)[0.6.0]' '$(UPGRADE)[0.7.0]' '$(UPGRADE)[0.8.0]' \
	'$(EXAMPLE)[demo.py-3150772]' '$(EXAMPLE)[demo.py-14081bf0]' '$(EXAMPLE)[shop/test_app.py-1fee51b4]' \
	'$(EXAMPLE)[chat/test_app.py-1fee51b4]' '$(EXAMPLE)[saga/test_app.py-1fee51b4]' '$(EXAMPLE)[subscriptions/test_app.py-1fee51b4]'
# The quick tests that `make lowest` leaves out: simulators, pages, and rules that use dependencies only as other tests do.
OWN_RULES := sim histories scenarios guides features/broadcasts/test_channels.py features/django/test_django.py \
	features/node/test_isolation.py unit/actors/delivery/test_command_delivery.py unit/actors/delivery/test_dead_letters.py \
	unit/actors/delivery/test_replication_delivery.py unit/actors/delivery/test_replication_reads.py \
	unit/actors/gocluster/test_gocluster_follower.py unit/actors/gocluster/test_gocluster_quorum.py \
	unit/actors/membership/test_membership_actor.py unit/actors/quorum/test_founding.py unit/actors/raft/test_raft_refused_connections.py \
	unit/actors/replication/test_replication_all_acks.py unit/actors/replication/test_replication_forwarding.py \
	unit/actors/replication/test_replication_publish_many.py unit/actors/replication/test_replication_publisher.py \
	unit/actors/service/jobs/test_job_runner.py unit/actors/state/test_state_actor.py unit/actors/state/test_state_leases.py \
	unit/actors/state/test_state_limits.py unit/actors/state/test_task_policies.py unit/proto/test_lzw_codec.py unit/test_benchmarks.py \
	unit/test_docs.py unit/test_layout.py

.DEFAULT_GOAL := help
.PHONY: help install test lint types contracts quick rest alone lowest lowest-install newest newest-install peers integration long sim chaos chaos-actors chaos-examples chaos-tasks chaos-celery chaos-full chaos-damage chaos-replicas chaos-clients chaos-deploys compose-files containers stress failover calm endurance bench demo wheel package docs reference screenshots proto clean

help:
	@echo "make test       linter, type checker, import contracts and the quick tests (creates the environment first)"
	@echo "make rest       the other tests that run in parallel"
	@echo "make alone      the tests that measure times"
	@echo "make lowest     the quick tests with the lowest allowed versions of the dependencies"
	@echo "make newest     the quick tests of actors, values and tasks on the newest Python of conda-forge (needs micromamba)"
	@echo "make integration  rolling upgrades, and clusters with Go peers"
	@echo "make long       all other slow tests"
	@echo "make demo       three processes survive the loss of their leader"
	@echo "make bench      benchmarks, beside similar systems"
	@echo "make sim        deterministic simulation of clusters with faults (SEEDS=2000)"
	@echo "make chaos      faults of processes, disks and the network on real nodes under load (ROUNDS=100)"
	@echo "make chaos-actors  three actors, and then 10,000 keys, pass money while their hosts fail; then a bad deploy is undone (needs root and Prometheus)"
	@echo "make chaos-examples  the examples run from a wheel, through the loss of a host, a deploy, an outage of PostgreSQL, a restore and an upgrade"
	@echo "make chaos-tasks  20,000 tasks while workers, nodes and hosts are killed and paused"
	@echo "make chaos-celery  10,000 tasks of Celery while workers and nodes are killed; then full disks, no quorum and one sick host (needs root)"
	@echo "make chaos-full  three nodes with a million messages lose their leader and a disk; full nodes of 0.4.0 to 0.6.0 are upgraded"
	@echo "make chaos-damage  200 damaged data directories are checked, and 40 of them repaired or recovered"
	@echo "make chaos-replicas  identical replicas found one cluster, and are all replaced under load (needs root)"
	@echo "make chaos-clients  five clients work while their nodes are killed, paused and cut off (needs root)"
	@echo "make chaos-deploys  a Django project is deployed as platforms do it, and keeps its tasks and its cache"
	@echo "make compose-files  Compose's own parser checks the files in deploy/, without an engine (needs micromamba)"
	@echo "make containers  the manual's procedures for Compose run under load (needs Docker)"
	@echo "make failover   time without writes after a leader fails, beside hashicorp/raft"
	@echo "make calm       ten minutes of full load without an election"
	@echo "make endurance  half an hour of light load without growing memory, files or threads"
	@echo "make stress     leader failures, records of all sizes, and hostile clients on every port"
	@echo "make package    build and check the source archive and the wheel, and run the demo with the wheel"
	@echo "make docs       the documentation as a web site, in build/site"
	@echo "make reference  regenerate the documentation that comes from the code"
	@echo "make screenshots  take the documentation's pictures of the status page (needs Chromium)"
	@echo "make proto      regenerate the protobuf code"

$(BIN)/python:
	@$(PYTHON) -c 'import sys; sys.exit(0 if sys.version_info >= (3, 11) else "coterie needs Python 3.11 or later, got " + sys.version.split()[0] + ". Choose another one: make PYTHON=python3.12 ...")'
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
	$(BIN)/mypy examples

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

$(LOWEST)/.installed: $(VENV)/.installed tools/lowest.py
	$(BIN)/python -m tools.lowest $(LOWEST)
	@touch $@

lowest-install: $(LOWEST)/.installed

lowest: lowest-install
	COTERIE_TEST_CAMPAIGNS=short $(LOWEST)/bin/python -m pytest --level quick -n $(WORKERS) --dist worksteal $(OWN_RULES:%=--ignore=tests/%)

$(NEWEST)/.installed: pyproject.toml tools/newest.py
	rm -rf $(NEWEST)
	micromamba create --quiet --yes --prefix $(abspath $(NEWEST)) --override-channels --channel conda-forge python pip
	$(NEWEST)/bin/python -m tools.newest $(NEWEST_PACKAGES)
	@touch $@

ifeq ($(shell command -v micromamba),)
newest newest-install:
	@echo "skipping the tests on the newest Python; install micromamba to run them"
else
newest-install: $(NEWEST)/.installed

newest: newest-install
	@$(NEWEST)/bin/python --version
	COTERIE_TEST_CAMPAIGNS=short $(NEWEST)/bin/python -m pytest --level quick -n $(WORKERS) --dist worksteal $(NEWEST_TESTS)
endif

$(COMPOSE)/bin/docker-compose:
	micromamba create --quiet --yes --prefix $(abspath $(COMPOSE)) --override-channels --channel conda-forge docker-compose

ifeq ($(shell command -v micromamba),)
compose-files:
	@echo "skipping Compose's check of the files in deploy/; install micromamba to run it"
else
compose-files: install $(COMPOSE)/bin/docker-compose
	PATH="$(abspath $(COMPOSE))/bin:$$PATH" $(BIN)/python -m pytest tests/deploy/test_compose_files.py
endif

test: install
	@$(MAKE) --no-print-directory --keep-going -j 2 quick lint contracts types

# The tests build the Go peers themselves. This target only does it ahead of time. GOGC saves the compiler's time.
peers:
	cd tests/interop/go && export CGO_ENABLED=0 GOWORK=off GOGC=400 && go build ./... && go build -modfile=raft_1_6.mod -o /dev/null ./quorum

# The upgrades take longest, so they go first. More than two at a time would starve each other.
integration: install
	$(BIN)/python -m pytest -n 4 $(BY_FILE) --no-loadscope-reorder --durations 3 -m long $(INTEGRATION) $(MIDDLE_RELEASES:%=--deselect %)

long: install
	$(BIN)/python -m pytest -n 3 $(BY_FILE) -m "(long or campaign or hypothesis) and not alone" $(INTEGRATION:%=--ignore=%)
	$(BIN)/python -m pytest -m long $(MIDDLE_RELEASES)
	$(BIN)/python -m pytest -m long --level alone

sim: install
	$(BIN)/python -m tests.sim --seeds $(SEEDS)

chaos: install
	$(BIN)/python -m tests.chaos --rounds $(ROUNDS)

chaos-actors: install
	$(BIN)/python -m tests.chaos.bank
	$(BIN)/python -m tests.chaos.ledger
	$(BIN)/python -m tests.chaos.bad_deploy

chaos-examples: install
	$(BIN)/python -m tests.chaos.examples
	$(BIN)/python -m tests.chaos.examples.subscriptions
	$(BIN)/python -m tests.chaos.examples.restore
	$(BIN)/python -m pytest -m long -s tests/features/upgrades/test_upgrade_refunds.py

chaos-tasks: install
	$(BIN)/python -m tests.chaos.tasks

chaos-celery: install
	$(BIN)/python -m tests.chaos.celery_tasks
	$(BIN)/python -m tests.chaos.celery_tasks.bad_days
	$(BIN)/python -m tests.chaos.celery_tasks.sick_host --no-restarts
	$(BIN)/python -m tests.chaos.celery_tasks.sick_host --seconds 40

chaos-full: install
	$(BIN)/python -m tests.chaos.full
	$(BIN)/python -m tests.chaos.full --upgrade 0.4.0
	$(BIN)/python -m tests.chaos.full --upgrade 0.5.0
	$(BIN)/python -m tests.chaos.full --upgrade 0.6.0

chaos-damage: install
	$(BIN)/python -m tests.chaos.damage

chaos-clients: install
	$(BIN)/python -m tests.chaos.remote

chaos-replicas: install
	$(BIN)/python -m tests.chaos.replicas

chaos-deploys: install
	$(BIN)/python -m tests.chaos.deploys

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
