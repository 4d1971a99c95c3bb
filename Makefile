# Each target does its own set-up; after the first run that takes a second and needs no network.
# Everything lives in .venv/ and .cache/.

PYTHON ?= python3
VENV := .venv/bin
# Without cached bytecode, each worker of each run would compile all tests again.
unexport PYTHONDONTWRITEBYTECODE
# Arguments for pytest or the demo: make test ARGS="-k broker"
ARGS ?=
# The seed of make torture, make fuzz and make simulate-lives.
SEED ?=

# For the simulate targets: the number of runs, the first seed, and the other options of scripts/simulate.py.
SEEDS ?= 1000
FROM ?= 0
STEPS ?=
WITHOUT ?=
JOBS ?=

# For make fuzz: the duration, the decoders, and the engine (seed or atheris).
SECONDS ?= 600
ONLY ?=
ENGINE ?= seed

.PHONY: help setup classes browser demo precommit test test-unit test-slow test-long simulate simulate-lives simulate-sql simulate-sites simulate-relay simulate-edge torture outage regions soak wide mutants mutants-guarantees vectors reference api surface docs figures bench-smoke checks links lint format typecheck fuzz fuzz-native audit-deps lock-jars clean

help:
	@echo "make setup | classes | demo | precommit | test | test-unit | test-slow | test-long | docs | reference | surface | simulate | simulate-lives | simulate-sql | simulate-sites | simulate-relay | simulate-edge | torture | outage | regions | soak | wide | mutants | mutants-guarantees | vectors | figures | bench-smoke | lint | format | typecheck | fuzz | fuzz-native | audit-deps | clean    (see CONTRIBUTING.md)"

setup:
	@$(PYTHON) scripts/setup.py

# Class archives, from which the broker and Spark start sooner. The tests start many of them.
classes: setup
	@$(VENV)/python scripts/class_archives.py

# The set-up, and Chromium, Node.js, nginx and SSE libraries for the tests of relays with browsers and proxies,
# and PostgreSQL and Debezium for those of change data capture. Also helm and promtool.
browser: classes
	@$(PYTHON) scripts/setup.py --browser --cdc

demo:
	@$(PYTHON) scripts/setup.py --demo $(filter --cdc,$(ARGS))
	@$(VENV)/totalorder demo $(ARGS)

# Three workers, because broker tests wait so much that two would leave a third of two cores idle. Each starts its own
# broker and Spark when a test first needs them. A file stays on one worker, so its own servers start only once.
# A test's markers and the rules in tests/support/tiers.py give its tier.
PYTEST := $(VENV)/python -m pytest -n 3 --dist loadfile --no-loadscope-reorder --durations 10
test: classes
	@$(PYTEST) -m "not slow and not long" $(ARGS)

# Lint, types, and those tests of the changed packages that need no Java. BASE=main also covers the commits since main.
BASE ?= HEAD
precommit: links
	@$(MAKE) --no-print-directory -k -j 2 lint typecheck
	@tests=$$($(VENV)/python scripts/changed_tests.py $(BASE)) && \
		$(VENV)/python -m pytest -q -m "not slow and not long and not broker and not spark" $$tests $(ARGS)

# The part of make test that needs no Java.
test-unit:
	@$(PYTHON) scripts/setup.py --no-java
	@$(PYTEST) -m "not slow and not long and not broker and not spark" $(ARGS)

# The other tests that CI runs. It sets SHARE to a number, which chooses a share of their cases and of the long tier.
SHARE ?=
test-slow: browser
	@$(PYTEST) -m "slow and not long or share" $(if $(SHARE),--share=$(SHARE)) $(ARGS)

# Tests that CI has no time for. Run them before a release, and after a change to their subject.
test-long: browser
	@$(VENV)/python -m pytest -n 2 --maxschedchunk 1 -m long $(ARGS)

# Injects faults into a real job and checks every delivery: make torture FAULTS=100 SEED=7
# It runs NODES brokers. With SECURE=1, all clients connect with SASL over TLS.
FAULTS ?= 20
NODES ?= 3
SECURE ?=
torture: classes
	@$(VENV)/python tests/support/torture.py --faults $(FAULTS) --nodes $(NODES) $(if $(SECURE),--secure) $(if $(SEED),--seed $(SEED)) $(ARGS)

# Restarts and kills a bank, an export and a relay while the job is down for 15 minutes: make outage ARGS="--minutes 2"
outage: classes
	@$(PYTHON) scripts/setup.py --cdc
	@$(VENV)/python tests/support/outage.py $(ARGS)

# Runs the bank in three regions through growth, kills, a cut link and the loss of one. ARGS="--sites 2" is shorter.
regions: classes
	@$(VENV)/python tests/support/regions.py $(ARGS)

# Runs the whole system under load and reports what grows: make soak MINUTES=10 ARGS="--rate 500"
MINUTES ?= 60
soak: setup
	@$(VENV)/python -m totalorder.bench.soak --minutes $(MINUTES) $(ARGS)

# Compares a live and a stamped subscriber for ten minutes in 5,000 partitions: make wide ARGS="--minutes 1"
wide: setup
	@$(VENV)/python scripts/wide_domain.py $(ARGS)

# Mutation testing: some test must catch each small fault. It takes an hour or two. ARGS="--only delivery --jobs 1"
mutants: setup
	@$(VENV)/python scripts/mutants.py $(ARGS)

# Breaks each guarantee, and checks that its test on real Kafka and Spark notices. ARGS="--only checksums"
mutants-guarantees: classes
	@$(PYTHON) scripts/setup.py --cdc
	@$(VENV)/python scripts/mutants.py --guarantees --jobs 2 $(ARGS)

# Regenerates tests/vectors after a format change. ARGS="--keep NAME" also stores them as a fixture for later releases.
vectors: setup
	@$(VENV)/python tests/support/format_vectors.py $(ARGS)

# Regenerates the API, command, settings and schema pages in docs/reference/.
reference api: setup
	@$(VENV)/python scripts/reference.py

# Adds new public names, flags, settings and keys to tests/surface.json.
surface: setup
	@$(VENV)/python scripts/surface.py

# Builds the manual into build/site. A broken link fails the build.
docs: setup
	@NO_MKDOCS_2_WARNING=1 $(VENV)/python -m mkdocs build --quiet

# Simulation runs with faults, on all cores. A failure is minimised and printed as a command that reproduces it.
simulate: setup
	@$(VENV)/python scripts/simulate.py --from=$(FROM) --seeds=$(SEEDS) --without=$(WITHOUT) \
		$(if $(STEPS),--steps=$(STEPS)) $(if $(JOBS),--jobs=$(JOBS))

# Random lives of a service for SECONDS, starting with the seed FROM. SEED reproduces a failure.
simulate-lives: setup
	@$(VENV)/python tests/support/service_life/search.py --from=$(FROM) --seconds=$(SECONDS) --without=$(WITHOUT) \
		$(if $(SEED),--seed=$(SEED))

# Compares services with a plain Session on drawn tables for SECONDS. With SECONDS=0, it runs only the seed FROM.
ON ?= postgresql
simulate-sql: setup
	@$(PYTHON) scripts/setup.py --cdc
	@$(VENV)/python tests/support/services/catalogue/search.py --on=$(ON) --from=$(FROM) --seconds=$(SECONDS)

# Simulation runs of relays, federations and edge groups.
simulate-relay: setup
	@$(VENV)/python tests/support/simulate_relays.py $(SEEDS) $(FROM)

simulate-sites: setup
	@$(VENV)/python tests/support/federations/simulation.py $(SEEDS) $(FROM)

simulate-edge: setup
	@$(VENV)/python tests/support/edge_groups/simulation.py $(SEEDS)

# Measures the figures of the README and the manual, and rewrites their tables and plot. It needs an idle machine.
# ARGS=--add pools the run with the stored ones, and ARGS=--render only rewrites.
figures: classes
	@$(VENV)/python scripts/figures.py $(ARGS)

# Checks that the short benchmarks run, two at a time. At this size their figures mean nothing.
SMOKED := kernel
SMOKED_WITH_FILES := bytes growth
bench-smoke: setup
	@$(MAKE) --no-print-directory -j 2 $(addprefix smoke-,$(SMOKED) $(SMOKED_WITH_FILES))

smoke-%:
	@$(VENV)/totalorder bench $* --smoke --json $(if $(filter $*,$(SMOKED_WITH_FILES)),--out .cache/bench-smoke)

# What CI runs before the tests, two at a time. Every check runs even if another fails.
checks: setup
	@$(MAKE) --no-print-directory -k -j 2 lint typecheck docs $(addprefix smoke-,$(SMOKED) $(SMOKED_WITH_FILES))

# A tree of links that has each package under its import name, for tools that follow directories.
links: setup
	@$(VENV)/python scripts/link_tree.py

lint: links
	@$(VENV)/ruff check .
	@$(VENV)/ruff format --check .
	@cd build/typing && ../../$(VENV)/lint-imports --no-cache --no-logo ../../pyproject.toml

format: setup
	@$(VENV)/ruff check --fix .
	@$(VENV)/ruff format .

typecheck: links
	@$(VENV)/mypy

# Feeds malformed input to every decoder. The tests include a short run.
fuzz: setup
	@if [ "$(ENGINE)" = atheris ]; then $(VENV)/python -m pip install --quiet atheris==3.1.0 || exit 1; fi
	@$(VENV)/python scripts/fuzz.py --seconds $(SECONDS) --seed $(or $(SEED),1) --only "$(ONLY)" --engine $(ENGINE)

# Compares the compiled decoder with its Python source, under AddressSanitizer.
fuzz-native: setup
	@$(VENV)/python scripts/fuzz_native.py --seconds $(SECONDS) --seed $(or $(SEED),1)

# Checks the pinned packages for known vulnerabilities. It needs access to PyPI itself.
audit-deps: setup
	@$(VENV)/python scripts/audit_deps.py

# Rewrites the jar lock after a version change in scripts/lock_jars.py. It needs the network.
lock-jars: setup
	@$(VENV)/python scripts/lock_jars.py

clean:
	rm -rf .venv .cache build dist *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis spark-warehouse metastore_db derby.log
	find totalorder sequencer -name '*.so' -delete
