# Two commands do everything: `make demo` and `make test`. Both set up .venv first when it is missing.
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.installed
INSTALL := $(BIN)/pip install --quiet --disable-pip-version-check -c constraints.txt
EXTRAS = import tomllib; print(*tomllib.load(open("pyproject.toml", "rb"))["project"]["optional-dependencies"], sep=",")

.PHONY: help setup demo test soak format clean

help: ## Say what each target does.
	@grep -E '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 12

setup: $(STAMP) ## Make .venv and install what is pinned in constraints.txt, with every extra that can be.

$(STAMP): pyproject.toml constraints.txt
	@test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	@echo "installing into $(VENV) (a few minutes the first time)" >&2
	@extras=$$($(BIN)/python -c '$(EXTRAS)'); \
	$(INSTALL) -e ".[$$extras]" 2>$(VENV)/all.log && exit; \
	echo "not every extra can be installed here: trying one after the other" >&2; \
	$(INSTALL) -e '.[dev]' || exit; \
	for extra in $$(echo $$extras | tr , ' '); do \
	  $(INSTALL) -e ".[$$extra]" 2>$(VENV)/$$extra.log || echo "without the extra '$$extra'," \
	    "see $(VENV)/$$extra.log; tests that need it are skipped" >&2; \
	done
	@# libp2p depends on trio-typing, whose outdated stubs would hide trio's own types from mypy.
	@rm -rf $(VENV)/lib/python*/site-packages/trio-stubs
	@touch $@

demo: setup ## Train a model on this machine with six nodes, killing some on the way.
	$(BIN)/murmura demo

test: setup ## Formatting, lint, types, and every tier of tests.
	$(BIN)/python -m tests.tiers

soak: setup ## All that happens to real nodes, then MINUTES (30) of nodes that come and go.
	$(BIN)/python -m pytest -q -m "process or soak" tests/processes tests/swarm tests/moe
	$(BIN)/python -m tests.soak

format: setup ## Format and sort imports in place.
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

clean: ## Remove what setup made.
	rm -rf $(VENV)
