# Every target makes the virtual environment by itself: needs Python 3.11 to 3.14, nothing else. `make help` lists them.
SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
.PHONY: help demo up down status test test-all test-slow check format bench faults matrix lowest engines installed image clean moved

VENV := .venv
STAMP := $(VENV)/.installed
PY := $(VENV)/bin/python
EXTRAS := embedded,demo,test,bench
# Which Python the environment is made of; empty: the first that will do.
PYTHON ?=
PYTHONS := python3.11 python3.12 python3.13 python3.14 python3 $(wildcard /usr/local/bin/python3.1[1234] $(HOME)/.pyenv/versions/3.1[1234].*/bin/python3)
WILL_DO := import sys, venv, ensurepip; sys.exit(not (3, 11) <= sys.version_info[:2] <= (3, 14))
# What the environment takes on the disk.
SPACE_MB := 2500
export PIP_DISABLE_PIP_VERSION_CHECK := 1
export PIP_NO_INPUT := 1
export PIP_ROOT_USER_ACTION := ignore
# A hundred processes of the tests and the demo import the same modules: compiled once, not by each.
unexport PYTHONDONTWRITEBYTECODE
# Not empty: `make demo` shows every scene; `make bench` and `make faults` run at full size, which takes hours.
FULL ?=
# Not empty: `make demo` leaves everything running.
KEEP ?=
# Kills of movers in `make faults`, all else in proportion to 1000; empty: the default size.
N ?=
# Minutes after which `make test-slow` starts no further test.
BUDGET ?= 10
PURE := tests/test_tidy.py tests/text/test_cover.py tests/test_docs.py tests/upgrade/test_offered.py \
  tests/policy $(wildcard tests/*/plan tests/*/*/plan)
# Narrows the test targets to a path, or to a feature or any other expression as pytest's -k takes it.
T ?=
export T
# Processes that share the tests, a file at a time. Each imports everything and has servers of its own.
JOBS ?= 3
# `make check test` has run the pure tests once when it comes to the others.
CHECKED := $(if $(filter check,$(MAKECMDGOALS)),$(addprefix --ignore=,$(PURE)))
# Where the tests' servers keep their data: in memory, where 8 GB are free. On a disk they take a tenth longer.
MEMORY := $(shell df -Pk /dev/shm 2>/dev/null | awk 'NR == 2 && $$4 > 8000000 {print "/dev/shm"}')

help: ## this list
	@awk -F ':.*## ' '/^[a-z]+:.*## /{printf "  make %-9s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

ifeq ($(filter oneshell,$(.FEATURES)),)
$(error this needs GNU Make 3.82 or later; on macOS: brew install make, then use gmake)
endif

# An environment knows its own path: in a project that was moved it is made anew. Data is elsewhere, in .stack.
ifneq ($(shell [ ! -s $(STAMP) ] || [ "$$(cat $(STAMP))" = "$$(pwd -P)" ] || echo moved),)
$(STAMP): moved
endif

$(STAMP): pyproject.toml constraints.txt
	@began=$$SECONDS
	trap 'exit 130' INT TERM  # else an installer that Ctrl-C ended would look like one that failed
	quietly() { said=$$("$$@" 2>&1) || { echo "$$said" >&2; return 1; }; }  # no traceback for Ctrl-C
	[ "$$(cat $@ 2>/dev/null)" = "$$(pwd -P)" ] || grep -qsF "$$(pwd -P)/" $(VENV)/bin/activate || rm -rf $(VENV)
	if [ ! -x $(PY) ]; then
	  for python in $(or $(PYTHON),$(PYTHONS)) none; do "$$python" -c '$(WILL_DO)' 2>/dev/null && break; done
	  [ "$$python" != none ] || { echo "make: found no Python 3.11 to 3.14 with its venv module; install one" \
	    "(Debian, Ubuntu: python3-venv), or name it: make PYTHON=/path/to/python3.13" >&2; exit 1; }
	  free=$$(df -Pm . | awk 'NR == 2 {print $$4}')
	  [ "$$free" -ge $(SPACE_MB) ] || { echo "make: too little room in $$PWD: $$free MB are free, and the installation" \
	    "takes $(SPACE_MB); free some, or clone it to another disk" >&2; exit 1; }
	  quietly "$$python" -m venv $(VENV)
	fi
	echo "== installing into $(VENV) with $$($(PY) -V) (a minute or less, once)"
	# uv takes a tenth of pip's time, but does not know pip's configuration: a mirror that only that names needs pip.
	[ -w "$${HOME:-/}" ] || export UV_NO_CACHE=1 PIP_NO_CACHE_DIR=1
	quietly $(PY) -m pip install --quiet -c constraints.txt uv \
	  && quietly $(PY) -m uv pip install --quiet --python $(PY) -c constraints.txt -e '.[$(EXTRAS)]' \
	  || { echo "== uv could not; again with pip (two minutes)"
	       quietly $(PY) -m pip install --quiet --no-compile -c constraints.txt -e '.[$(EXTRAS)]'; }
	quietly $(PY) -m tiering.kernels
	echo "== installed in $$((SECONDS - began)) s"
	pwd -P > $@

moved:

.ONESHELL:

demo: $(STAMP) ## real data through every tier, a query, a backup, a PITR and a drill (KEEP=1, FULL=1)
	@$(PY) -m deployments.demo $(if $(FULL),--full) $(if $(KEEP),--keep)

up: $(STAMP) ## databases, Prefect server, pool, worker, deployments; they stay up
	@$(VENV)/bin/tiering up

down: $(STAMP) ## stop what `make up` started; data stays in .stack/
	@$(VENV)/bin/tiering down

status: $(STAMP) ## what is running
	@$(VENV)/bin/tiering status

check: $(STAMP) ## format, lint, types, tidiness, the pure tests: seconds
	@echo "== ruff format"; $(PY) -m ruff format --check --quiet .
	echo "== ruff"; $(PY) -m ruff check --quiet .
	echo "== mypy"; $(PY) -m mypy
	echo "== tidy, plan, and what the first release offered"
	$(PY) -m pytest -q $(PURE)

format: $(STAMP) ## put the code into shape
	@$(PY) -m ruff check --quiet --fix . || true
	$(PY) -m ruff format --quiet .

# The tests download nothing: the servers are installed first.
define PYTEST
export TMPDIR="$${TMPDIR:-$(MEMORY)}"
$(VENV)/bin/tiering servers install >/dev/null
if [ -z "$$T" ]; then set -- --durations=10 -n $(JOBS) --no-loadscope-reorder $(CHECKED)
elif [ -e "$${T%%::*}" ]; then set -- "$$T"
else set -- -k "$$T"
fi
$(PY) -m pytest -q "$$@"
endef

test: $(STAMP) ## every feature and promise once, on real servers, with fixed seeds; a part: T=path_or_feature
	@[ -e "$${T%%::*}" ] && marks= || marks='not slow'  # a path that is named runs whole
	$(PYTEST) -m "$$marks"

test-all: $(STAMP) ## all tests, the slow ones too, with fresh seeds; one feature's share: T=backup
	@export SEED="$${SEED:-random}"
	$(PYTEST)

test-slow: $(STAMP) ## slow tests for BUDGET minutes, those of recently changed features first; lists the rest
	@$(PYTEST) --budget $(BUDGET)

bench: $(STAMP) ## every benchmark beside its peer (FULL=1: full size); resumes; writes build/bench.json
	@$(VENV)/bin/tiering servers install >/dev/null
	$(PY) -m tests.bench $(if $(FULL),--full)

faults: $(STAMP) ## every fault campaign (FULL=1: full size; N=… kills); resumes; writes build/faults.json
	@export TMPDIR="$${TMPDIR:-$(MEMORY)}" SEED="$${SEED:-random}"
	$(VENV)/bin/tiering servers install >/dev/null
	$(PY) -m tests.faults.all $(if $(FULL),--full) $(if $(N),--n $(N))

matrix: $(STAMP) ## every kind of server that is on this machine, and what works there; writes build/matrix.json
	@export TMPDIR="$${TMPDIR:-$(MEMORY)}"
	$(VENV)/bin/tiering servers install >/dev/null
	$(PY) -m tests.matrix

lowest: $(STAMP) ## moves, backups, the client and the command with the oldest libraries that pyproject.toml allows
	@export TMPDIR="$${TMPDIR:-$(MEMORY)}" NUMBA_CACHE_DIR="$$PWD/build/lowest/numba"
	$(PY) -m uv venv --quiet --clear --python $(PY) build/lowest
	$(PY) -m uv pip install --quiet --python build/lowest --resolution lowest-direct -e '.[embedded]' 'pytest>=9' 'hypothesis>=6.100'
	build/lowest/bin/tiering servers install >/dev/null
	build/lowest/bin/tiering load --help >/dev/null
	build/lowest/bin/python -m tests.matrix --only "PostgreSQL 18" "Redis 8"

# Programs that only some tests need. Only these go on PATH: their packages have more.
ENGINES := build/engines
$(ENGINES)/etcd:
	@command -v micromamba >/dev/null || { echo "make: this needs micromamba, which installs conda-forge's packages" >&2; exit 1; }
	micromamba create --quiet --yes --prefix "$$PWD/$(ENGINES)/packages" --channel conda-forge etcd valkey-server=9
	ln -sf packages/bin/{etcd,valkey-server} $(ENGINES)

# Without what it depends on: the programs of a node.
$(ENGINES)/kube-apiserver: | $(ENGINES)/etcd
	@micromamba create --quiet --yes --prefix "$$PWD/$(ENGINES)/kubernetes" --channel conda-forge --no-deps kubernetes-server=1.34
	ln -sf kubernetes/bin/kube-apiserver $(ENGINES)

# From PATH, else out of Debian's package, which is only unpacked: installed, it would start a server.
$(ENGINES)/promtool:
	@mkdir -p $(ENGINES)/lists/partial && cd $(ENGINES)
	if command -v promtool >/dev/null; then ln -sf "$$(command -v promtool)" .; exit; fi
	apt=(apt-get -qq -o "Dir::State::Lists=$$PWD/lists" -o "Dir::Cache=$$PWD")
	"$${apt[@]}" update
	"$${apt[@]}" download promtool 2>/dev/null || "$${apt[@]}" download prometheus
	dpkg --extract prom*.deb debian && ln -sf debian/usr/bin/promtool .

engines: $(STAMP) $(ENGINES)/etcd $(ENGINES)/kube-apiserver $(ENGINES)/promtool ## the tests that need Valkey, Patroni, Kubernetes or Prometheus; fetches these into build/
	@export TMPDIR="$${TMPDIR:-$(MEMORY)}" PATH="$$PWD/$(ENGINES):$$PATH"
	$(VENV)/bin/tiering servers install >/dev/null
	$(PY) -m pip install --quiet -c constraints.txt -r <($(PY) infra/requirements.py ha,operators)
	$(PY) -m pytest -q -n 2 tests/regions/test_patroni.py tests/monitor/plan/test_rules.py \
	  tests/infra/test_monitoring.py tests/stores/operators/test_kubernetes.py tests/stores/test_redis_services.py

installed: $(STAMP) ## build the wheel, install it elsewhere, and take its first steps as docs/getting-started/installed.md has them
	@$(PY) -m pytest -q -s tests/installed/first_run.py

image: $(STAMP) ## build the image without Docker and move a unit inside it, by docs/guides/deployment.md; needs root and Podman
	@$(PY) -m pytest -q -s tests/infra/first_run.py

clean: down ## stop, and delete environment and data
	@rm -rf $(VENV) .stack build .env
