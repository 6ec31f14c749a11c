# `make help` lists the targets. Those that need .venv create it first.
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.installed
INSTALL := $(BIN)/pip install --quiet --disable-pip-version-check -c constraints.txt
EXTRAS ?= huggingface quantization documents
ALL_EXTRAS = import tomllib; print(*(name for name in tomllib.load(open("pyproject.toml", "rb"))["project"]["optional-dependencies"] if name != "clients"), sep=",")
# Tests in one file may share nodes, so each file stays with one worker.
# Files start in the given order. Sorted by their number of tests, the slowest would start last.
# One more worker than cores, because process tests spend much of their time waiting.
JOBS ?= $(shell expr $$(nproc) + 1)
PYTEST_ALONE = $(BIN)/python -m pytest -q --durations 10 -p tests.selection
PYTEST = $(PYTEST_ALONE) -n $(JOBS) --maxprocesses 8 --dist loadfile --no-loadscope-reorder $(RESUME)
# One test boots a virtual machine, and another plays all stored weeks of a mode.
PATIENT := -o faulthandler_timeout=5400
# A hash of the tracked files' contents, including uncommitted changes.
CONTENT = $(shell { git rev-parse 'HEAD^{tree}'; git diff HEAD; } | git hash-object --stdin)
QUICK := smoke or not (process or slow)
# Collecting every file would take each worker half a minute. The contract and the journeys are longest, so they start first.
MARKED = $(shell grep -rlwE 'guard|journey' tests --include 'test_*.py' --exclude-dir contract --exclude-dir journeys --exclude-dir live | sort)
# Selects the slice and the stored weeks.
TURN ?= $(shell git rev-list --count HEAD)
SLICE_SECONDS ?= 60
WEEKS = $(sort $(basename $(notdir $(wildcard benchmarks/week/stored/*.json))))
WEEKS_DUE = $(wordlist 1,2,$(wordlist $(shell expr 2 \* $(TURN) % $(words $(WEEKS)) + 1),9999,$(WEEKS) $(WEEKS)))
DEPLOY_CACHE ?= build/deploy
# In reverse order, so that the longest, test_systemd.py, starts early.
LIVE = $(shell ls -r tests/deploy/live/test_*.py)
# Tests start hundreds of Python processes, each of which would compile the sources again.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help install setup example demo docs reference lint test test-journeys test-slice test-weeks test-install test-newest test-processes test-gpu test-deploy test-all soak format clean

help: ## List the targets.
	@grep -E '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 16

# Not editable: a running node keeps its code during `git pull`, and a service cannot write bytecode.
install: ## Install or upgrade Murmura in .venv for production, with only these EXTRAS.
	@test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	@rm -f $(STAMP)
	$(INSTALL) ".[$$(echo $(EXTRAS) | tr ' ' ,)]"

setup: $(STAMP) ## Create .venv with the versions in constraints.txt and the extras that install here.

$(STAMP): INSTALL += --no-compile
$(STAMP): pyproject.toml constraints.txt
	@test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	@echo "installing into $(VENV) (a few minutes the first time)" >&2
	@extras=$$($(BIN)/python -c '$(ALL_EXTRAS)'); \
	$(INSTALL) -e ".[$$extras]" 2>$(VENV)/all.log && exit; \
	echo "not all extras can be installed here: trying them one by one" >&2; \
	$(INSTALL) -e '.[dev]' || exit; \
	for extra in $$(echo $$extras | tr , ' '); do \
	  $(INSTALL) -e ".[$$extra]" 2>$(VENV)/$$extra.log || echo "without the extra '$$extra'," \
	    "see $(VENV)/$$extra.log; tests that need it are skipped" >&2; \
	done
	@# libp2p depends on trio-typing, whose outdated stubs would hide trio's own types from mypy.
	@rm -rf $(VENV)/lib/python*/site-packages/trio-stubs
	@# pip would compile on one core. Like pip, skip files that are not valid for this Python.
	@$(BIN)/python -W ignore -m compileall -qq -j 0 $(VENV)/lib || true
	@touch $@

example: setup ## Teach examples/faq.csv to a small model, and save it as faq-tuned.
	$(BIN)/murmura train examples/faq.csv --model HuggingFaceTB/SmolLM2-135M-Instruct

demo: setup ## Train a model on six local nodes, and kill some during the run.
	$(BIN)/murmura demo

docs: setup ## Build the manual; open build/site/docs/index.html. Warnings and dead links fail.
	$(BIN)/sphinx-build --quiet --fresh-env --fail-on-warning --conf-dir docs/site . build/site

reference: setup ## Regenerate docs/reference from --help, the run-file schema, docstrings and tests.
	$(BIN)/python -m docs.site.reference

lint: setup ## Check formatting, lint and types.
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy --num-workers auto

test: lint ## Lint, unit and trio tests, simulator regressions, one process test per mode. ALSO adds markers.
	$(PYTEST) --slow-first -m "($(QUICK)$(ALSO:%= or %)) and not soak"

test-journeys: setup ## The contract of all modes, the main journeys, and the slower data-loss and security tests.
	$(PYTEST) -m "(journey or guard) and not ($(QUICK)) and not soak" \
	  tests/contract tests/journeys $(MARKED)

# In one process: further workers would spend a third of the time on collecting.
test-slice: setup ## A hundredth of the tests that only test-all has, for SLICE_SECONDS. Each commit selects the next.
	$(PYTEST_ALONE) --slice $(TURN) --seconds $(SLICE_SECONDS) \
	  -m "(process or slow) and not (smoke or guard or journey or long or soak)"

test-weeks: setup ## Two of the stored weeks. Each commit selects the next.
	$(BIN)/python -m benchmarks.week --jobs 1 --no-reference --only $(WEEKS_DUE)

# Compiling every installed module would take longer than the test itself.
test-install: setup ## Install the last commit with only its declared dependencies, and train.
	PIP_COMPILE=false $(BIN)/python -m benchmarks.first_run --json --any-speed

NEWEST ?= build/newest
JOURNEYS ?= -m journey tests/journeys
test-newest: ## The install test and the main journeys with the newest allowed torch, in the environment NEWEST.
	$(PYTHON) -m venv --clear $(NEWEST)
	$(NEWEST)/bin/pip install --quiet -e '.[dev,huggingface,quantization,documents,digits]'
	PIP_COMPILE=false $(NEWEST)/bin/python -m benchmarks.first_run --json --any-speed --newest-torch
	$(NEWEST)/bin/python -m pytest -q $(JOURNEYS)

# Each of these tests starts several daemons, so a further worker would starve them.
test-processes: JOBS = $(shell nproc)
test-processes: setup ## Every test that starts real processes, including the journeys.
	$(PYTEST) -m process

test-gpu: setup ## The tests of the simulated GPU on a real one.
	$(BIN)/python -m tests.devices

# Its network, mounts and processes exist only in these namespaces. The shell reaps orphans.
test-deploy: JOBS = 3
test-deploy: setup ## The units under systemd, the image, the manifests and the alerts. Needs root.
	tests/deploy/live/prepare.sh $(DEPLOY_CACHE) $(BIN)/python
	DEPLOY_CACHE=$(abspath $(DEPLOY_CACHE)) unshare --net --pid --mount-proc --kill-child \
	  sh -c 'ip link set lo up && $(PYTEST) $(PATIENT) $(LIVE); exit $$?'

test-all: export RESUME = --resume=build/passed/$(CONTENT)
test-all: lint ## All of the above but test-gpu and test-newest, every process test, simulator seed and injected bug. Resumes after a break.
	$(INSTALL) -e '.[clients]' || echo "without the extra 'clients'; its tests are skipped" >&2
	$(PYTEST) $(PATIENT) -m "not process and not soak"
	$(MAKE) test-processes test-install test-deploy

soak: setup ## The longest process tests, then MINUTES (30) of nodes joining and leaving.
	$(BIN)/python -m pytest -q -m "process or soak" tests/processes tests/swarm tests/moe
	$(BIN)/python -m tests.soak

format: setup ## Format and sort imports in place.
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

clean: ## Remove .venv.
	rm -rf $(VENV)
