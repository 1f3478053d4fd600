# `make demo` and `make test` install their own prerequisites on a fresh Debian 12 machine with Rust.

CARGO := scripts/cargo.sh

.PHONY: help setup build deb demo test test-container test-deb test-kubernetes test-patroni test-planned test-router test-stores test-upgrade test-versions test-all fuzz sim sim-mutants seal-model chaos bench docs fmt lint lint-scripts

help:
	@echo 'make demo      a three-node cluster that survives losing its primary'
	@echo 'make test      formatting, lints, and all tests on real PostgreSQL and real stores'
	@echo 'make build     the executable, target/debug/primacy'
	@echo 'make deb       a Debian package, below target/deb'
	@echo 'make setup     what the others need and is missing (they call it themselves)'
	@echo 'make test-versions  the tests with PostgreSQL, on versions 17 and 18, some on 13, and those of etcd on 3.3'
	@echo 'make test-deb  install that package in a Debian of its own, and run a cluster from it (as root)'
	@echo 'make test-container  build the container image, and run a cluster from it (as root)'
	@echo 'make test-stores  failures, switchovers, and mixed clusters on every store, and the faults of each'
	@echo 'make test-patroni  the acceptance suite of Patroni (as root): STORE=consul FEATURES=patroni_api EXECUTABLE=FILE'
	@echo 'make test-upgrade  upgrade a cluster of each released commit, and compare what old and new answer'
	@echo 'make test-router  all tests of the router, with real drivers, on this PostgreSQL and on 18'
	@echo 'make test-planned  major upgrades, rolling restarts, and site switchovers, also with faults'
	@echo 'make test-all  make test and the eight above, then examples in the documentation and the long tests'
	@echo 'make test-kubernetes  run the sample on a complete Kubernetes with one node (as root)'
	@echo 'make sim       simulate clusters by the hour: make sim ARGS="--hours 1000"'
	@echo 'make sim-mutants    break rules on purpose, one at a time, and have the simulator find each'
	@echo 'make seal-model  search all orders of the steps of a fast failover, in a model'
	@echo 'make chaos     overlapping faults on real clusters (as root): make chaos ARGS="--minutes 60"'
	@echo 'make fuzz      spoiled inputs for every parser of what comes from outside'
	@echo 'make bench     measure Primacy and Patroni side by side, as ratios'
	@echo 'make docs      write the generated pages of the manual'
	@echo 'make fmt       format the code'
	@echo 'make lint      formatting and lints only'

setup:
	@scripts/setup.sh

build: setup
	$(CARGO) build --locked

deb: setup
	@scripts/deb.sh

# Uses the debug build, which usually exists already.
demo: build
	@exec $(CARGO) run --locked --quiet -- demo $(ARGS)

test:
	@scripts/setup.sh --with-tests
	$(MAKE) lint
	$(CARGO) nextest run --workspace --locked

# Tests PostgreSQL versions from other Debian releases (see scripts/pg-root.sh). This system's pgBackRest is too old for 17 and 18.
test-versions:
	@scripts/setup.sh --with-tests
	@set -e; for major in 17 18; do \
	    bin=$$(scripts/pg-root.sh $$major); \
	    echo "--- PostgreSQL $$major"; \
	    PRIMACY_TEST_PG_BIN=$$bin $(CARGO) nextest run --locked -p primacy -p primacy-postgres --run-ignored all \
	        -E 'not test(/^clients::pgbackrest::/) and not test(/^router::drivers::all/) and not test(/^major_upgrade::/) and not binary(upgrade)'; \
	done
	@echo '--- PostgreSQL 13: the other tests use parameters of later versions'
	@set -e; bin=$$(scripts/pg-root.sh 13); PRIMACY_TEST_PG_BIN=$$bin $(CARGO) nextest run --locked -p primacy \
	    -E 'test(/^configurations::(container|playbook)|diverged_primary_returns|host_lost/)'
	@echo '--- etcd 3.3, which lacks the options of one test'
	@set -e; etcd=$$(scripts/program.sh etcd); PATH=$$(dirname $$etcd):$$PATH $(CARGO) nextest run --locked -p primacy-dcs \
	    --test etcd3 --test etcd3_secured --run-ignored all -E 'not test(other_users_change)'

# Runs the store-dependent scenarios on every store, and writes the table in docs/develop/store-tests.md. `make test` runs each on one store only.
# To run a subset, choose from PARTS="contract faults scenarios mixed".
test-stores:
	@scripts/setup.sh --with-tests
	@scripts/test-stores.py $(PARTS)

# See docs/develop/testing.md. With EXECUTABLE, nothing is built.
STORE ?= etcd3
test-patroni: $(if $(EXECUTABLE),,build)
	@scripts/setup.sh --with-tests
	@as_root=; [ "$$(id -u)" = 0 ] || as_root=sudo; $$as_root env PRIMACY_TEST_PG_BIN="$$PRIMACY_TEST_PG_BIN" \
	    scripts/test-patroni.py --store $(STORE) $(ARGS) "$(or $(EXECUTABLE),$${CARGO_TARGET_DIR:-target}/debug/primacy)" $(FEATURES)

# Add the commit of each new release. Each is built before its tests, whose time is limited.
RELEASES ?= 7f16206 9160533d
test-upgrade:
	@scripts/setup.sh --with-tests
	@set -e; for commit in $(RELEASES); do \
	    echo "--- from $$commit"; \
	    scripts/release.sh $$commit >/dev/null; \
	    PRIMACY_TEST_RELEASE=$$commit $(CARGO) nextest run --workspace --locked --test upgrade --run-ignored only; \
	done

# PRIMACY_TEST_PG_BIN selects the old version; from 17, the tests upgrade to 18. This system's pgBackRest needs 13 and 15.
test-planned:
	@scripts/setup.sh --with-tests
	$(CARGO) nextest run --workspace --locked --test e2e --run-ignored all -E 'test(/^(major_upgrade|rolling|sites)::/)'
	@set -e; bin=$$(scripts/pg-root.sh 13); \
	    PRIMACY_TEST_PG_BIN=$$bin $(CARGO) nextest run --workspace --locked --test e2e --run-ignored all major_upgrade::data::pgbackrest

# Builds as the calling user, and tests as root.
test-deb:
	@scripts/setup.sh --with-tests
	@package=$$(scripts/deb.sh); as_root=; [ "$$(id -u)" = 0 ] || as_root=sudo; $$as_root scripts/test-deb.sh "$$package"

test-container:
	@scripts/setup.sh --with-containers
	$(CARGO) fetch --locked
	@as_root=; [ "$$(id -u)" = 0 ] || as_root=sudo; PATH="$$PATH:$$HOME/.cargo/bin"; \
	    $$as_root scripts/test-container.sh "$$(rustc --print sysroot)" "$${CARGO_HOME:-$$HOME/.cargo}/registry"

test-kubernetes: build
	@as_root=; [ "$$(id -u)" = 0 ] || as_root=sudo; $$as_root env PATH="$$PATH" scripts/test-kubernetes.sh "$${CARGO_TARGET_DIR:-target}/debug/primacy"

test-router:
	@scripts/setup.sh --with-tests --with-drivers
	$(CARGO) nextest run --locked -p primacy --test e2e --run-ignored all -E 'test(/^router::|through_a_router/)'
	@echo '--- PostgreSQL 18'
	@set -e; bin=$$(scripts/pg-root.sh 18); \
	    PRIMACY_TEST_PG_BIN=$$bin $(CARGO) nextest run --locked -p primacy --test e2e --run-ignored all -E 'test(/^router::|through_a_router/)'

test-all: test test-router test-planned test-patroni test-upgrade test-stores test-versions test-deb test-container
	$(CARGO) test --workspace --locked --doc
	$(CARGO) nextest run --workspace --exclude primacy --locked --run-ignored only --no-tests pass

# Uses new seeds unless `--seed` is given. `primacy-sim minimise SEED` shrinks a failing run.
sim:
	@scripts/setup.sh
	@exec $(CARGO) run --profile sim --locked --quiet -p primacy-sim -- run $(ARGS)

# See docs/develop/simulator.md. MUTANTS="NAME ..." selects a subset.
sim-mutants:
	@scripts/sim-mutants.sh $(MUTANTS)

# See crates/seal-model/src/lib.rs. One search needs up to 4 GB of memory.
seal-model:
	@scripts/setup.sh --with-tests
	$(CARGO) nextest run --locked -p primacy-seal-model --run-ignored all --no-capture

# See docs/develop/testing.md. Builds as the calling user, and runs as root.
chaos:
	@scripts/setup.sh --with-tests
	$(CARGO) build --locked -p primacy -p primacy-chaos
	@as_root=; [ "$$(id -u)" = 0 ] || as_root="sudo --preserve-env=PRIMACY_AGENT_COMMAND,PRIMACY_TEST_PG_BIN"; \
	    exec $$as_root "$${CARGO_TARGET_DIR:-target}/debug/primacy-chaos" $(ARGS)

# Fuzzes every parser of external input, with EXECUTIONS inputs per target (docs/develop/testing.md).
EXECUTIONS ?= 1000000
fuzz:
	@scripts/setup.sh --with-tests
	PRIMACY_FUZZ_EXECUTIONS=$(EXECUTIONS) $(CARGO) nextest run --profile fuzz --cargo-profile fuzz --workspace --locked --lib --test fuzz \
	    --run-ignored only --no-fail-fast -E 'test(/(^|::)fuzz::/) | binary(fuzz) | test(protocol::tests::packets)'

# The benchmark client is optimized too, so that it does not distort the results.
bench:
	@scripts/setup.sh --with-tests
	$(CARGO) build --release --locked -p primacy -p primacy-bench
	@exec "$${CARGO_TARGET_DIR:-target}/release/primacy-bench" $(ARGS)

# With PRIMACY_WRITE_DOCS, the tests that check the generated pages rewrite them.
docs:
	@scripts/setup.sh
	PRIMACY_WRITE_DOCS=1 $(CARGO) nextest run --workspace --locked --test settings --test rules --test problems --bin primacy

# The screenshots are in target/console-screenshots.
test-console:
	@scripts/setup.sh --with-tests --with-browser
	$(CARGO) nextest run --workspace --locked --test e2e --run-ignored all -E 'test(/^console::/)'

fmt:
	$(CARGO) fmt --all

lint: lint-scripts
	$(CARGO) fmt --all --check
	$(CARGO) clippy --workspace --all-targets --locked -- --deny warnings

# These scripts are older than their linters. Add none.
UNLINTED := cargo.sh deb.sh debian-root.sh manual-stand-in.py manual.py mirror.sh pg-root.sh program.sh setup.sh sim-mutants.sh \
    test-container.sh test-deb.sh test-stores.py units.sh
LINTED := $(filter-out $(addprefix scripts/,$(UNLINTED)),$(wildcard scripts/*))
# mypy would need the drivers that this script imports.
DRIVERS := tests/e2e/router/drivers.py
lint-scripts:
	@scripts/setup.sh --with-linters
	shellcheck $(filter %.sh,$(LINTED))
	$$(scripts/linters.sh)/ruff check --no-cache --line-length 140 --select ANN,B,E,F,I,UP --target-version py311 $(filter %.py,$(LINTED)) $(DRIVERS)
	$$(scripts/linters.sh)/ruff format --no-cache --line-length 140 --diff $(filter %.py,$(LINTED)) $(DRIVERS)
	$$(scripts/linters.sh)/mypy --strict --cache-dir /dev/null $(filter %.py,$(LINTED))
