# Every command of the project. `make help` lists them.
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
# Machines wait for each other more than they work, so the number of streams of tests is fixed.
IN_STREAMS = --dist loadgroup --no-loadscope-reorder -n
# Python keeps what it has compiled, whatever the environment says: collection is twice as quick.
unexport PYTHONDONTWRITEBYTECODE
READY := $(VENV)/.ready-$(shell cat setup.cfg pyproject.toml | sha256sum | cut -c1-12)

.DEFAULT_GOAL := help
.PHONY: help venv lint test test-unit test-core journeys campaign bench tried tried-gate demo demo-down enter pictures dist docs schema reference examples lock golden clean

help:  ## list these commands
	@sed -n 's/^\([a-z-]*\):.*## /\1|/p' Makefile | while IFS='|' read -r name what; do \
		printf 'make %-14s %s\n' "$$name" "$$what"; done

venv: $(READY)  ## make .venv, with everything development needs

$(READY):
	@$(PYTHON) -c 'import ensurepip' 2>/dev/null || { \
		[ "$$(id -u)" = 0 ] || { echo 'python3-venv is missing: sudo apt-get install python3-venv' >&2; exit 1; }; \
		apt-get -q update && DEBIAN_FRONTEND=noninteractive apt-get -q -y install --no-install-recommends python3-venv; }
	$(PYTHON) -m venv $(VENV)
	$(BIN)/pip --disable-pip-version-check install --quiet --editable '.[dev]'
	@rm -f $(VENV)/.ready-* && touch $@

lint: venv  ## ruff check, ruff format --check, mypy --strict
	$(BIN)/ruff check
	$(BIN)/ruff format --check
	$(BIN)/mypy

test: lint  ## lint, test-unit and test-core; without root, says what it leaves out
	@$(MAKE) --no-print-directory --keep-going test-unit test-core

test-unit: venv  ## the tests in memory: no root, no network, no machines
	$(BIN)/pytest -m 'not full' -n auto --dist worksteal tests/unit

test-core: venv  ## the adapters on the real Consul and Engine, and the first journey
	$(BIN)/pytest -m 'not full' $(IN_STREAMS) 3 tests/contract tests/journeys

journeys: venv  ## the rest of the gate: all other journeys, and the slow contract tests (needs root)
	$(BIN)/python -m tests.lab.rig.uml_kernel
	@# Beside other journeys, machines with their own kernel are too slow for the Swarm's gossip.
	$(BIN)/pytest -m full -n 0 tests/journeys/readme
	$(BIN)/pytest -m full $(IN_STREAMS) 3 tests/contract tests/journeys --ignore=tests/journeys/readme

campaign: venv  ## see tests/campaigns/README.md: make campaign NAME="deploy jobs", or NAME=all (needs root)
	@$(BIN)/python -m tests.campaigns $(NAME)

bench: venv  ## measure: docs/benchmarks.md (needs root; an hour, or less: make bench PARTS=daily DELAY=50 ROUNDS=1)
	$(BIN)/python -m tests.lab.bench $(PARTS) $(if $(ROUNDS),--rounds $(ROUNDS)) $(if $(DELAY),--delay-ms $(DELAY)) \
		$(if $(ROWS),--rows $(ROWS)) $(if $(SIZES),--sizes $(SIZES))

tried: venv  ## docs/tested-versions.md: each kind of machine as a node (needs root; see tests/lab/rig/versions.py)
	NODEAGENT_TRIED=write $(BIN)/pytest -n 0 tests/campaigns/engines/test_each_engine.py

tried-gate: venv  ## the gate on the programs of tests/lab/rig/versions.py, for docs/tested-versions.md (needs root)
	.ci/run
	NODEAGENT_TRIED=gate $(BIN)/pytest -m '' -n 0 tests/journeys/engines -k trixie

demo: venv  ## four machines from user-data alone become a Swarm cluster (needs root)
	$(BIN)/python -m tests.lab.clusters.demo

demo-down: venv  ## take the demo's machines down, whatever state they are in
	$(BIN)/python -m tests.lab down

enter: venv  ## a root shell in a machine of the demo: make enter NODE=server1
	@$(BIN)/python -m tests.lab enter $(NODE)

pictures: venv  ## write docs/timeline.svg from the running demo, and docs/status.svg from the README's cluster
	$(BIN)/python -m tests.lab pictures
	NODEAGENT_PICTURES=write $(BIN)/pytest -n 0 tests/campaigns/manual_and_build/test_readme_backups.py

dist: venv  ## dist/: a release, with its programs, SHA256SUMS, install.sh and notes
	$(BIN)/python tools/build_release.py

docs: venv  ## build/docs/: the pages of docs/ as a site; a link that leads nowhere fails
	$(BIN)/pip --disable-pip-version-check install --quiet --requirement docs/requirements.txt
	$(BIN)/sphinx-build --quiet --fail-on-warning --keep-going --nitpicky docs build/docs
	@echo build/docs/index.html

schema: venv  ## write docs/node.schema.json
	$(BIN)/nodeagent schema > docs/node.schema.json.new && mv docs/node.schema.json.new docs/node.schema.json

reference: venv  ## write docs/spec.md, commands.md and compose.md again, from the program
	$(BIN)/python -m tools.reference

examples: venv  ## write cloud-init/*.example.yaml again, from cloud-init/cluster.example.yaml
	$(BIN)/python -m tools.render_examples

lock: venv  ## write nodeagent/data/wheels.lock again, with the newest versions that setup.cfg allows
	$(BIN)/python -m tools.lock_wheels

golden: venv  ## write tests/golden/ again, from what the program says now; then read the diff
	NODEAGENT_GOLDEN=write $(BIN)/pytest -q -m 'not full' -n auto --dist worksteal tests/unit

clean:  ## remove what the other commands made, except the lab's cache
	rm -rf $(VENV) build dist *.egg-info .mypy_cache .pytest_cache .ruff_cache
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
