# Everything runs from its own virtual environment; the first target that needs it makes it.
# The first of these that will do; PYTHON=PATH names another.
PYTHON ?= python3.11 python3.12 python3.13 python3.14 python3
VENV := .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.installed
ARGS ?=
SEEDS ?= 2000
FILE ?= tests/corpus/mysql_queries.jsonl
# To compare answers and speed with, unless one is named.
MYSQL := $(if $(Z4_REFERENCE_SERVER),,.mysql/mysqld)

.PHONY: setup demo test test-long lint sim sql-corpus test-clients test-console fuzz bench bench-reads bench-queues bench-consensus bench-backups screenshots proto compose_up compose_down clean

setup: $(STAMP)

$(BIN)/python:
	@for python in $(PYTHON); do \
		if "$$python" -c 'import ensurepip, sys, venv; sys.exit(sys.version_info < (3, 11))' 2>/dev/null; then \
			echo "$$python -m venv $(VENV)"; exec "$$python" -m venv $(VENV); \
		fi; \
	done; \
	echo "No Python from 3.11 on with its venv module is among: $(PYTHON)." >&2; \
	echo "Install one (Debian, Ubuntu: apt install python3-venv), or name it: make PYTHON=/path/to/python3" >&2; \
	exit 1

# Most of what is there is never imported; the rest is compiled when it is.
$(STAMP): pyproject.toml | $(BIN)/python
	$(BIN)/pip install --quiet --disable-pip-version-check --no-compile -e '.[dev,demo]'
	touch $@

## Three peers on loopback with a year of flights; ARGS=--once stops after the queries.
demo: $(STAMP)
	$(BIN)/z4 demo $(ARGS)

## Style, types, and all tests that end within a few minutes, with a real MySQL to compare answers with.
# Whatever has to be fetched comes at once.
test:
	$(MAKE) --no-print-directory --jobs lint $(MYSQL) .tools clients/typescript/node_modules
	$(BIN)/pytest -q -n 3 --dist loadfile --no-loadscope-reorder --timeout 300 -m 'not long and not client' $(ARGS)

# Where Debian's packages are out of reach, what compares is skipped, and counted.
.mysql/mysqld:
	-tests/sql/reference/fetch_mysql .mysql

# helm and promtool, for the tests of deploy/.
.tools:
	-tests/deploy/fetch_tools .tools

# The compiler of the TypeScript worker, for its test.
clients/typescript/node_modules:
	-npm install --silent --no-audit --no-fund --no-package-lock --prefix clients/typescript

test-long: $(STAMP) $(MYSQL) .tools clients/typescript/node_modules
	Z4_EXAMPLES_TIMES=10 $(BIN)/pytest -q $(ARGS)

## All scenarios of the console, in Debian's Chromium; axe-core comes from npm, and without it one of them is skipped.
test-console: $(STAMP) .axe
	$(BIN)/pytest -q tests/console $(ARGS)

.axe:
	-npm install --silent --no-audit --no-fund --no-save --prefix $@ axe-core@4.14.1

## Every MySQL client that can be had; tests/sql/clients/install brings them (as root), missing ones are skipped.
test-clients: $(STAMP)
	PYTHON=$(CURDIR)/$(BIN)/python tests/sql/clients/install
	$(BIN)/pytest -q -m client tests/sql/clients $(ARGS)

## Each target of fuzz/ for FUZZ_S seconds; fails on a finding, which stays in .fuzz.
FUZZ_S ?= 60
FUZZ_TARGETS ?= packets statements lowering connections
fuzz: $(STAMP)
	$(BIN)/python -c 'import atheris' 2>/dev/null || $(BIN)/pip install --quiet --disable-pip-version-check atheris
	set -e; for target in $(FUZZ_TARGETS); do \
		mkdir -p .fuzz/$$target; \
		$(BIN)/python -m fuzz.$$target -max_total_time=$(FUZZ_S) -timeout=10 -rss_limit_mb=3000 -max_len=4096 \
			-verbosity=0 -print_final_stats=1 -artifact_prefix=.fuzz/$$target- .fuzz/$$target fuzz/corpus/$$target; \
	done

## The README's picture of the console, made anew; needs Chromium.
screenshots: $(STAMP)
	$(BIN)/python -m tests.console.screenshots

lint: $(STAMP)
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy

## The simulator: SEEDS=20000 for a long run.
sim: $(STAMP)
	$(BIN)/python -m raftcore.sim --seeds $(SEEDS) $(ARGS)

## MySQL's recorded answers against ours: FILE=tests/corpus/mysql_queries.jsonl
sql-corpus: $(STAMP)
	$(BIN)/python -m tests.sql.corpus $(FILE)

## Durable creates per second beside etcd, then queries beside MySQL.
bench: $(STAMP)
	$(BIN)/python -m tests.bench.writes $(ARGS)

bench-reads: $(STAMP) $(MYSQL)
	$(BIN)/python -m tests.bench.reads $(ARGS)

## The consensus core by itself, failover, restart and snapshot transfer, beside etcd.
bench-consensus: $(STAMP)
	$(BIN)/python -m tests.bench.consensus $(ARGS)

## Lease, deliver, acknowledge, and how late: beside Redis and beanstalkd, when they are installed.
bench-queues: $(STAMP)
	$(BIN)/python -m tests.bench.queues $(ARGS)

## Backup and restore, and what creates keep of their rate meanwhile.
bench-backups: $(STAMP)
	$(BIN)/python -m tests.bench.backups $(ARGS)

proto: $(STAMP)
	proto/generate

COMPOSE ?= $(shell docker compose version >/dev/null 2>&1 && echo docker compose || echo docker-compose)

compose_up:
	$(COMPOSE) up -d --build

compose_down:
	$(COMPOSE) down -v

clean:
	rm -rf $(VENV) .mypy_cache .ruff_cache .pytest_cache .hypothesis
