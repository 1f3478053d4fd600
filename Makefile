# `make demo` and `make test` install their own prerequisites on a fresh Debian 12 machine with Rust.

CARGO := scripts/cargo.sh
# With single packages, cargo would select other features, and build everything again.
NEXTEST := $(CARGO) nextest run --workspace --locked

# The parts of .ci/nightly. Each must take less than an hour on two cores, so the longer targets consist of several.
VERSION_PARTS := test-pg-17 test-pg-18 test-old-versions
STORE_PARTS := $(addprefix test-stores-,contract faults scenarios mixed)
LONG_PARTS := $(addprefix test-long-,1 2 3 4)
MUTANT_PARTS := $(addprefix sim-mutants-,1 2)
FUZZ_PARTS := $(addprefix fuzz-,1 2)
TEST_PARTS := test-slow test-router test-console test-planned test-patroni test-upgrade test-majors $(VERSION_PARTS) $(STORE_PARTS) $(LONG_PARTS) \
    test-docs seal-model test-deb test-dist test-container
# test-kubernetes needs cgroup v1.
NIGHTLY := audit $(TEST_PARTS) $(if $(wildcard /sys/fs/cgroup/memory/tasks),test-kubernetes) sim $(MUTANT_PARTS) chaos $(FUZZ_PARTS)

# The tests of some targets, as filters of nextest. test-long runs each ignored test that none of them selects.
ROUTER_TESTS := test(/^router::|through_a_router/)
PLANNED_TESTS := test(/^(major_upgrade|rolling|sites)::/)
SERVER_TESTS := package(primacy) | package(primacy-postgres)
FAILOVER_SLOT_TESTS := test(/^slots::.*failover_slot/)
FUZZ_TESTS := test(/(^|::)fuzz::/) | binary(fuzz) | test(protocol::tests::packets)
# scripts/test-stores.py selects these.
STORE_TESTS := package(primacy-dcs) & kind(test) | package(primacy-raft) | \
    test(/^(consul|kubernetes|migration|mixed|mixed_pause|store_faults|store_members)::/)
COVERED_TESTS := $(ROUTER_TESTS) | $(PLANNED_TESTS) | $(FAILOVER_SLOT_TESTS) | $(FUZZ_TESTS) | $(STORE_TESTS) | \
    test(/^console::/) | binary(upgrade) | package(primacy-seal-model)

# Long scenarios that `make test` has no time for. Unlike ignored tests, they also run on the other PostgreSQL versions.
SLOW_SCENARIOS := bootstrap::data_of_a_standby citus::clients_wait configurations::container configurations::monitored \
    configurations::playbook failsafe::failover_announces false_alarms::wal_is_contact hang::a_disk_that_hangs \
    kill_postmaster::a_failover_replaces lag::a_lagging_member major_upgrade::whole::fails_once parameters::primary_first \
    partition::cut_between_two partition::cut_in_one_direction pause::maintenance_by_hand problems::check::only_what_was_tested \
    procedures::a_major_upgrade promotion::a_restore_command quorum_change::standby_lost quorum_loss::store_loses_quorum::etcd3 \
    rewind::a_primary_that_is_cut_off rewind::recycled_wal rolling::raised_and_lowered router::drivers::libpq \
    router::login::a_move_checks sites::there_and_back slots::copies::a_new_standby standby_cluster::a_member_splits_off \
    tags::leader_and_synchronous unusual::a_failover
SLOW_TESTS := binary(e2e) & ($(foreach name,$(SLOW_SCENARIOS),test(/^$(name)/) |) none())

.PHONY: help setup build deb dist demo test test-versions test-stores test-long test-kubernetes test-all sim-mutants fuzz list-nightly bench docs \
    fmt lint lint-scripts $(NIGHTLY)

help:
	@echo 'make demo      a three-node cluster that survives losing its primary'
	@echo 'make test      formatting, lints, and the quick tests on real PostgreSQL and real stores'
	@echo 'make build     the executable, target/debug/primacy'
	@echo 'make deb       a Debian package, below target/deb'
	@echo 'make dist      the files of a release, below target/dist: a Debian package, an RPM package, and an archive'
	@echo 'make setup     what the others need and is missing (they call it themselves)'
	@echo 'make test-slow  the long scenarios that make test leaves out'
	@echo 'make test-majors  bootstrap, switchover, killed primary, and rewind on PostgreSQL 12 to 18: MAJORS="12 14"'
	@echo 'make test-versions  the tests with PostgreSQL, on versions 17 and 18, some on 13, and those of etcd on 3.3'
	@echo 'make test-deb  install that package in a Debian of its own, and run a cluster from it (as root)'
	@echo 'make test-dist  install the files of a release in a Debian 11, and run their demo (as root)'
	@echo 'make test-container  build the container image, and run a cluster from it (as root)'
	@echo 'make test-stores  failures, switchovers, and mixed clusters on every store, and the faults of each'
	@echo 'make test-patroni  the acceptance suite of Patroni (as root): STORE=consul FEATURES=patroni_api EXECUTABLE=FILE'
	@echo 'make test-upgrade  upgrade a cluster of each released commit, and compare what old and new answer'
	@echo 'make test-router  all tests of the router, with real drivers, on this PostgreSQL and on 18'
	@echo 'make test-planned  major upgrades, rolling restarts, and site switchovers, also with faults'
	@echo 'make test-console  the web console, in a real browser'
	@echo 'make test-long  the long tests that no other target runs'
	@echo 'make test-docs  the examples in the documentation of the code'
	@echo 'make test-all  make test, the test targets above, and seal-model'
	@echo 'make test-kubernetes  run the sample on a complete Kubernetes with one node (as root)'
	@echo 'make sim       simulate clusters by the hour: make sim ARGS="--hours 1000"'
	@echo 'make sim-mutants    break rules on purpose, one at a time, and have the simulator find each'
	@echo 'make seal-model  search all orders of the steps of a fast failover, in a model'
	@echo 'make chaos     overlapping faults on real clusters (as root): make chaos ARGS="--minutes 60"'
	@echo 'make fuzz      spoiled inputs for every parser of what comes from outside'
	@echo 'make audit     advisories, licenses, and sources of the dependencies'
	@echo 'make list-nightly  the targets that .ci/nightly runs'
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

dist:
	@scripts/setup.sh --with-rpm
	@scripts/dist.sh

# Uses the debug build, which usually exists already.
demo: build
	@exec $(CARGO) run --locked --quiet -- demo $(ARGS)

test:
	@scripts/setup.sh --with-tests
	$(MAKE) lint
	@$(NEXTEST) -E 'not ($(SLOW_TESTS))'

test-slow:
	@scripts/setup.sh --with-tests
	@$(NEXTEST) --test e2e -E '$(SLOW_TESTS)'

MAJORS ?= 12 13 14 15 16 17 18
MAJOR_TESTS := test(=bootstrap::three_members_from_empty_directories) | test(=switchover::through_commands) | \
    test(=kill_node::primary_killed::embedded) | test(=rewind::diverged_primary_returns)
test-majors:
	@scripts/setup.sh --with-tests
	@failed=; for major in $(MAJORS); do \
	    echo "--- PostgreSQL $$major"; \
	    bin=$$(scripts/pg-root.sh $$major) && \
	    PRIMACY_TEST_PG_BIN=$$bin $(NEXTEST) --test e2e -E '$(MAJOR_TESTS)' || failed="$$failed $$major"; \
	done; \
	[ -z "$$failed" ] || { echo "failed on PostgreSQL$$failed" >&2; exit 1; }

test-versions: $(VERSION_PARTS)

# Tests PostgreSQL versions from other Debian releases (see scripts/pg-root.sh).
test-pg-17 test-pg-18: test-pg-%:
	@scripts/setup.sh --with-tests
	@set -e; bin=$$(scripts/pg-root.sh $*); export PRIMACY_TEST_PG_BIN=$$bin; \
	    $(NEXTEST) --run-ignored only -E '($(SERVER_TESTS)) & test(/^slots::/)'; \
	    $(NEXTEST) -E '($(SERVER_TESTS)) - test(/^major_upgrade::/)'

test-old-versions:
	@scripts/setup.sh --with-tests
	@echo '--- PostgreSQL 13: the other tests use parameters of later versions'
	@set -e; bin=$$(scripts/pg-root.sh 13); PRIMACY_TEST_PG_BIN=$$bin $(NEXTEST) --test e2e \
	    -E 'test(/^configurations::(container|playbook)|diverged_primary_returns|host_lost/)'
	@echo '--- etcd 3.3, which lacks the options of one test'
	@set -e; etcd=$$(scripts/program.sh etcd); PATH=$$(dirname $$etcd):$$PATH $(NEXTEST) \
	    --test etcd3 --test etcd3_secured --run-ignored all -E 'not test(other_users_change)'

# Runs the store-dependent scenarios on every store. `make test` runs each on one store only.
# To run a subset, choose from PARTS="contract faults scenarios mixed".
test-stores:
	@scripts/setup.sh --with-tests
	@scripts/test-stores.py $(PARTS)

$(STORE_PARTS): test-stores-%:
	@$(MAKE) test-stores PARTS=$*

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
	    PRIMACY_TEST_RELEASE=$$commit $(NEXTEST) --test upgrade --run-ignored only; \
	done

# PRIMACY_TEST_PG_BIN selects the old version; from 17, the tests upgrade to 18. This system's pgBackRest needs 13 and 15.
test-planned:
	@scripts/setup.sh --with-tests
	$(NEXTEST) --test e2e --run-ignored all -E '$(PLANNED_TESTS)'
	@set -e; bin=$$(scripts/pg-root.sh 13); \
	    PRIMACY_TEST_PG_BIN=$$bin $(NEXTEST) --test e2e --run-ignored all major_upgrade::data::pgbackrest

# Builds as the calling user, and tests as root.
test-deb:
	@scripts/setup.sh --with-tests
	@package=$$(scripts/deb.sh); as_root=; [ "$$(id -u)" = 0 ] || as_root=sudo; $$as_root scripts/test-deb.sh "$$package"

test-dist:
	@scripts/setup.sh --with-rpm
	@set -e; files=$$(scripts/dist.sh); as_root=; [ "$$(id -u)" = 0 ] || as_root=sudo; $$as_root scripts/test-dist.sh "$$files"

test-container:
	@scripts/setup.sh --with-containers
	$(CARGO) fetch --locked
	@as_root=; [ "$$(id -u)" = 0 ] || as_root=sudo; PATH="$$PATH:$$HOME/.cargo/bin"; \
	    $$as_root scripts/test-container.sh "$$(rustc --print sysroot)" "$${CARGO_HOME:-$$HOME/.cargo}/registry"

test-kubernetes: build
	@as_root=; [ "$$(id -u)" = 0 ] || as_root=sudo; $$as_root env PATH="$$PATH" scripts/test-kubernetes.sh "$${CARGO_TARGET_DIR:-target}/debug/primacy"

test-router:
	@scripts/setup.sh --with-tests --with-drivers
	$(NEXTEST) --test e2e --run-ignored all -E '$(ROUTER_TESTS)'
	@echo '--- PostgreSQL 18'
	@set -e; bin=$$(scripts/pg-root.sh 18); \
	    PRIMACY_TEST_PG_BIN=$$bin $(NEXTEST) --test e2e --run-ignored all -E '$(ROUTER_TESTS)'

test-long: $(LONG_PARTS)

$(LONG_PARTS): test-long-%:
	@scripts/setup.sh --with-tests
	$(NEXTEST) --run-ignored only --partition count:$*/$(words $(LONG_PARTS)) \
	    -E 'not ($(COVERED_TESTS))'

test-docs: setup
	$(CARGO) test --workspace --locked --doc

test-all: test $(TEST_PARTS)

list-nightly:
	@printf '%s\n' $(NIGHTLY)

# See deny.toml. Only the advisories need the network, for their database: CHECKS="bans licenses sources" omits them.
audit: setup
	@set -e; bin=$$(scripts/conda.sh cargo-deny=0.19); PATH=$$bin:$$PATH $(CARGO) deny --locked --workspace check $(CHECKS)

# Uses new seeds unless `--seed` is given. `primacy-sim minimise SEED` shrinks a failing run.
sim:
	@scripts/setup.sh
	@exec $(CARGO) run --profile sim --locked --quiet -p primacy-sim -- run $(ARGS)

# See docs/develop/simulator.md. MUTANTS="NAME ..." selects a subset.
sim-mutants:
	@scripts/sim-mutants.sh $(MUTANTS)

$(MUTANT_PARTS): sim-mutants-%: setup
	@scripts/sim-mutants.sh $$(basename --suffix .patch crates/sim/mutants/*.patch | split --number r/$*/$(words $(MUTANT_PARTS)))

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

# Fuzzes every parser of external input, with EXECUTIONS inputs per target, for at most FUZZ_SECONDS (docs/develop/testing.md).
EXECUTIONS ?= 1000000
FUZZ_SECONDS ?= 300
$(FUZZ_PARTS): PARTITION = --partition count:$(@:fuzz-%=%)/$(words $(FUZZ_PARTS))
fuzz $(FUZZ_PARTS):
	@scripts/setup.sh --with-tests
	PRIMACY_FUZZ_EXECUTIONS=$(EXECUTIONS) PRIMACY_FUZZ_SECONDS=$(FUZZ_SECONDS) \
	    $(CARGO) nextest run --profile fuzz --cargo-profile fuzz --workspace --locked --lib --test fuzz \
	    --run-ignored only --no-fail-fast $(PARTITION) -E '$(FUZZ_TESTS)'

# The benchmark client is optimized too, so that it does not distort the results.
bench:
	@scripts/setup.sh --with-tests
	$(CARGO) build --release --locked -p primacy -p primacy-bench
	@exec "$${CARGO_TARGET_DIR:-target}/release/primacy-bench" $(ARGS)

# With PRIMACY_WRITE_DOCS, the tests that check the generated pages rewrite them.
docs:
	@scripts/setup.sh
	PRIMACY_WRITE_DOCS=1 $(NEXTEST) --test settings --test rules --test problems --bin primacy

# The screenshots are in target/console-screenshots.
test-console:
	@scripts/setup.sh --with-tests --with-browser
	$(NEXTEST) --test e2e --run-ignored all -E 'test(/^console::/)'

fmt:
	$(CARGO) fmt --all

lint: lint-scripts
	@for patch in crates/sim/mutants/*.patch; do git apply --check $$patch || { echo "update the mutant $$patch" >&2; exit 1; }; done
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
	shellcheck $(filter %.sh,$(LINTED)) .ci/*
	$$(scripts/linters.sh)/ruff check --no-cache --line-length 140 --select ANN,B,E,F,I,UP --target-version py311 $(filter %.py,$(LINTED)) $(DRIVERS)
	$$(scripts/linters.sh)/ruff format --no-cache --line-length 140 --diff $(filter %.py,$(LINTED)) $(DRIVERS)
	$$(scripts/linters.sh)/mypy --strict --cache-dir /dev/null $(filter %.py,$(LINTED))
