# The whole project needs only make and a python3 of 3.11 or newer on PATH.
# An environment that is built again, after a lock file has changed, keeps its interpreter.
PYTHON ?= $(or $(realpath .venv/bin/python),python3)
BIN := .venv/bin
INSTALL := $(BIN)/python -m pip install --quiet --disable-pip-version-check
# The first file exists when the demo can run, and the second when the development tools are installed too.
INSTALLED := .venv/.installed
READY := .venv/.ready

.PHONY: setup servers postgres demo demo-crash demo-postgres test test-long test-guarantees soak test-deploy
.PHONY: compare-histories
.PHONY: test-containers chaos chaos-bystanders chaos-once chaos-network mutants bench bench-quick docs screenshots dist lint format lock
.DELETE_ON_ERROR:

# Without bytecode each of the hundreds of processes that tests start would recompile every module.
unexport PYTHONDONTWRITEBYTECODE
# A stage must not pass because the shell selects a part of it.
unexport PYTEST_ADDOPTS OUTBOX_TEST_SOAK_SEED

setup: $(READY)

$(INSTALLED): pyproject.toml requirements.lock examples/demo/requirements.lock
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || \
		{ echo "effect-outbox needs Python 3.11 or newer; $(PYTHON) is not. Try: make PYTHON=python3.12" >&2; exit 1; }
	@$(PYTHON) -c 'import venv, ensurepip' 2>/dev/null || \
		{ echo "$(PYTHON) has no venv or ensurepip; on Debian or Ubuntu: apt install python3-venv" >&2; exit 1; }
	$(PYTHON) -m venv --clear .venv
	$(INSTALL) --require-hashes -r examples/demo/requirements.lock
	$(INSTALL) --no-deps --no-build-isolation -e .
	@: > $@

$(READY): $(INSTALLED)
	$(INSTALL) --require-hashes -r requirements.lock
	@: > $@

# DEMO_INPUT=file takes other deliveries, DEMO=stay leaves the stack running.
demo: export DEMO_INPUT := $(DEMO_INPUT)
demo: export DEMO := $(DEMO)
demo: servers
	@$(BIN)/python -m examples.demo

# Runs 1,000 plain and 1,000 durable tasks through a broker flush and kill -9, and counts the lost and repeated ones.
demo-crash: $(READY) servers
	@$(BIN)/python -m benchmarks --cases task-losses --pairs 1

# Deletes rows of a PostgreSQL table, kills one of two observers, and compares both caches with the table.
demo-postgres: postgres
	@$(BIN)/python -m examples.postgres.demo

postgres: $(READY)
	@$(BIN)/python -m outbox_core.dev --postgres

# Downloads MongoDB and Valkey on first use, unless they are on PATH.
servers: $(INSTALLED)
	@$(BIN)/python -m outbox_core.dev

# The linters run beside the tests. A failure of either does not stop the other.
test: $(READY) servers postgres
	@$(MAKE) --no-print-directory --jobs=2 --keep-going --assume-old=servers --assume-old=postgres lint stage-quick

# The release check. A stage that fails does not stop the others, and `make stage-NAME test-guarantees` repeats it.
# A stage that mostly waits runs beside one that computes. The output of the LOGGED one is shown when both have ended.
REPORTS := .test-reports
STAGE_OPTIONS := --no-print-directory --keep-going --assume-old=servers --assume-old=postgres

test-long: lint servers postgres
	rm -rf $(REPORTS)
	mkdir $(REPORTS)
	-$(MAKE) $(STAGE_OPTIONS) stage-quick
	-$(MAKE) $(STAGE_OPTIONS) --jobs=2 stage-stores stage-waiting LOGGED=waiting
	-cat $(REPORTS)/waiting.log
	-$(MAKE) $(STAGE_OPTIONS) --jobs=2 stage-processes stage-simulation LOGGED=simulation
	-cat $(REPORTS)/simulation.log
	-$(MAKE) $(STAGE_OPTIONS) stage-alone
	$(MAKE) test-guarantees

# Fails unless every stage has passed, and every guarantee has a passing test.
test-guarantees: $(READY)
	@$(BIN)/python -m tests.promises $(REPORTS)

# The numbers of pytest processes suit two cores. Tests of real workers spend most of their time waiting.
TEST_PROCESSES ?= 3
stage-simulation stage-waiting: TEST_PROCESSES = 2
stage-processes: TEST_PROCESSES = 4
stage-alone stage-soak: override TEST_PROCESSES = 0

# Tests of real workers assert on deadlines, so the stages that compute beside them have a lower priority.
stage-stores stage-simulation: PRIORITY = nice -n 5

# The next free process takes the next file. In the short stage, it saves more time to collect each file only once.
DISTRIBUTION = --dist loadfile --no-loadscope-reorder
stage-quick: DISTRIBUTION = -p tests.split
# A file of this stage can wait for over ten minutes, so the next free process takes the next case.
stage-waiting: DISTRIBUTION = --dist load --maxschedchunk=1

# Seeds are fixed, and the tests of a file start in order. The report has the commit and each test's duration.
stage-%: $(READY) servers postgres
	@rm -f $(REPORTS)/$*.*
	PYTHONHASHSEED=0 $(PRIORITY) $(BIN)/pytest --stage=$* --junitxml=$(REPORTS)/$*.xml -n $(TEST_PROCESSES) \
		$(DISTRIBUTION) --randomly-seed=0 --randomly-dont-reorganize \
		-o junit_suite_name=$$(git describe --always --dirty) $(if $(filter $*,$(LOGGED)),> $(REPORTS)/$*.log 2>&1)

# Random inputs, exhaustive and timing tests, one at a time, for MINUTES. Each round has a new seed.
# SEED=7 runs the round of that seed up to its first failure, however long that takes, and TESTS=path selects tests.
MINUTES ?= 30
soak: $(READY) servers postgres
	@end=$$(($$(date +%s) + 60 * $(MINUTES))); \
	while [ $$(date +%s) -lt $$end ]; do \
		seed=$(or $(SEED),$$(date +%s)); \
		echo "To repeat this round: make soak SEED=$$seed TESTS='$(TESTS)'"; \
		OUTBOX_TEST_SOAK_SEED=$$seed PYTHONHASHSEED=$$seed $(BIN)/pytest -q --stage=soak $(if $(SEED),--exitfirst,--until=$$end) \
			--randomly-seed=$$seed --hypothesis-seed=$$seed $(TESTS) || exit; \
		$(if $(SEED),break;) \
	done

# A rolling upgrade, a restore, two shards, roles with TLS, probes and manifests, on servers of their own.
test-deploy: $(READY) servers
	$(BIN)/pytest -n 2 --dist worksteal tests/deploy

# Builds the image, and runs the services of compose.yaml with Docker or podman. See docs/how-to/containers.md.
test-containers: $(READY) servers
	$(BIN)/pytest -v tests/containers/check_compose.py

# Lists the simulated tests whose workers behave differently than at the commit BASE. STAGE=quick runs only the fast ones.
BASE ?= HEAD
compare-histories: $(READY)
	@$(BIN)/python -m tests.simulation.digests $(BASE) $(STAGE)

# Applies each deliberate fault to a copy of the tree and reports those that no test detects.
mutants: $(READY) servers postgres
	$(BIN)/pytest -q tests/mutants/check_catalogue.py
	@$(BIN)/python -m tests.mutants

# Injects faults into real processes. Options: SECONDS=3600, SEED=7, FAULTS=kill-worker,step-down.
# APP=tasks runs the ready-made app, which has no durable tasks, and APP=alone runs without a broker.
# WORKERS=8 runs eight workers instead of two.
SECONDS ?= 120
APP ?= install
chaos: $(READY)
	@$(BIN)/python -m tests.chaos --app $(APP) --seconds $(SECONDS) $(if $(WORKERS),--workers $(WORKERS)) $(if $(SEED),--seed $(SEED)) $(if $(FAULTS),--faults $(FAULTS))

# Checks that healthy work runs once and on time beside the faults that applications cause. Takes the options of chaos.
# One round of all faults needs SECONDS=600.
chaos-bystanders: override APP = bystanders
chaos-bystanders: chaos

# Checks that `run_once` writes once to PostgreSQL while workers are killed and frozen. Takes the options of chaos.
chaos-once: override APP = once
chaos-once: chaos

# Checks that a server that goes silent stops only the work that needs it. All faults take about 20 minutes.
# Options: FAULTS=broker,kill-relay, BROKERS=redis, POOL=gevent, EVENTS=1 (for -E), RESULTS=ignored or redis.
chaos-network: $(READY)
	@$(BIN)/python -m tests.chaos.silence $(if $(FAULTS),--faults $(FAULTS)) $(if $(BROKERS),--brokers $(BROKERS)) \
		$(if $(POOL),--pool $(POOL)) $(if $(EVENTS),-E) $(if $(RESULTS),--results $(RESULTS))

# The published figures, in one run of about 50 minutes on an idle machine. Peers and results go to .bench.
# CASES=fleet,sql selects cases, ALL=1 adds those that are not published, and ROUNDS=3 repeats each measurement.
BENCH = $(BIN)/python -m benchmarks $(if $(CASES),--cases $(CASES)) $(if $(ALL),--all) $(if $(ROUNDS),--pairs $(ROUNDS))

bench: $(READY)
	$(BENCH)

# Small sizes: checks the command counts and that every case runs.
bench-quick: $(READY)
	$(BENCH) --quick

# Builds the manual in site/. A broken link fails the build.
docs: $(READY)
	$(BIN)/zensical build --clean --strict

# Rewrites docs/images from a sample application. Needs chromium.
screenshots: $(READY) servers
	$(BIN)/python -m tests.manual.screenshots

# Builds the sdist and the wheel in dist/, and checks them.
dist: $(READY)
	$(BIN)/hatchling build --clean
	$(BIN)/twine check --strict dist/*

lint: $(READY)
	$(BIN)/ruff check
	$(BIN)/ruff format --check
	$(BIN)/mypy
	$(BIN)/lint-imports
	$(BIN)/python -m tests.architecture.structure

format: $(READY)
	$(BIN)/ruff check --fix
	$(BIN)/ruff format

# Needs uv; a plain `make` never does.
LOCK := uv pip compile --universal --python-version 3.11 --generate-hashes --quiet --no-emit-index-url \
	--no-emit-find-links --custom-compile-command "make lock" pyproject.toml
LOCK_PART := $(LOCK) --constraint requirements.lock --no-annotate

lock:
	$(LOCK) --extra embedded --extra otel --extra postgres --extra dev --group build --output-file requirements.lock
	$(LOCK_PART) --extra otel --extra postgres --output-file compose/requirements.lock
	$(LOCK_PART) --extra embedded --group build --output-file examples/demo/requirements.lock
