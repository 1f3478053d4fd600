# Each target installs its own prerequisites, except Rust.

CARGO := scripts/cargo.sh
AS_ROOT := $(if $(filter 0,$(shell id -u)),,sudo)
EXECUTABLES := $(or $(CARGO_TARGET_DIR),target)/debug
# With single packages, cargo would select other features, and build everything again.
NEXTEST := $(CARGO) nextest run --workspace --locked

.PHONY: help setup build deb dist demo test test-full test-long test-upgrade test-patroni test-docs test-deb test-dist test-container \
    test-ansible test-promises test-release test-kubernetes sim sim-seeds sim-mutants seal-model chaos soak fuzz audit bench docs fmt lint lint-scripts \
    gate image release-notes release-files last-release lint-workflows

help:
	@echo 'make demo          three members that survive the loss of their primary'
	@echo 'make build         the executable, target/debug/primacy'
	@echo 'make deb, dist     a Debian package in target/deb; all files of a release in target/dist'
	@echo 'make image         the container image: PG=17 DEBIAN=13'
	@echo
	@echo 'make test          the unit tests, and one real scenario for each capability'
	@echo 'make test-promises one more scenario for each guarantee'
	@echo 'make test-full     all tests that are not long: ONLY=rewind STORE=consul PG=17'
	@echo 'make test-long     the long tests, with the same options'
	@echo 'make test-upgrade  upgrade a cluster of each release'
	@echo 'make test-patroni  the acceptance suite of Patroni: CHECKOUT=../patroni'
	@echo 'make sim           simulate clusters: ARGS="--hours 1000"'
	@echo 'make chaos         overlapping faults on real clusters: ARGS="--minutes 60"'
	@echo 'make bench         measure Primacy beside Patroni'
	@echo 'make gate          the tests that a release must pass: GROUP=1'
	@echo
	@echo 'make fmt, lint     format the code; check formatting and lints'
	@echo 'make docs          write the generated pages of the manual'
	@echo 'make book          the manual with a search, in target/book'
	@echo
	@echo 'docs/develop/testing.md describes the other targets.'

setup:
	@scripts/setup.sh tests root

# There are no examples, but the option makes cargo select the same features as for the tests, which then reuse this build.
build:
	@scripts/setup.sh
	@[ -e "$(EXECUTABLES)/primacy" ] || echo 'The first build takes 3 to 7 minutes on two cores. Later commands reuse it.'
	$(CARGO) build --locked --workspace --bin primacy --examples

deb:
	@scripts/setup.sh deb
	@scripts/deb.sh

ARCH ?= amd64 arm64
dist:
	@scripts/setup.sh deb rpm debootstrap $(filter arm64,$(ARCH))
	@set -e; for architecture in $(ARCH); do scripts/dist.sh $$architecture; done

image:
	@scripts/setup.sh --only containers
	@scripts/image.sh podman build

# See docs/develop/releasing.md.
VERSION = $(shell sed -n '/^\[workspace.package\]/,/^\[/s/^version = "\(.*\)"/\1/p' Cargo.toml)
release-notes:
	@[ "$$TAG" = v$(VERSION) ] || { echo "TAG must be v$(VERSION), as in Cargo.toml" >&2; exit 1; }
	@grep -qxF '## $(VERSION)' CHANGELOG.md || { echo "CHANGELOG.md needs the heading '## $(VERSION)', with nothing after it" >&2; exit 1; }
	@mkdir -p target
	awk '/^## / { is_wanted = $$2 == "$(VERSION)"; next } is_wanted' CHANGELOG.md > target/release-notes.txt

release-files: dist book
	rm -rf target/release-files
	install -D -m 644 -t target/release-files $(ARCH:%=target/dist/%/primacy*)
	tar -czf target/release-files/primacy-$(VERSION)-book.tar.gz -C target book
	cd target/release-files && sha256sum primacy* > SHA256SUMS

gate:
	@scripts/setup.sh --only git python3
	@exec scripts/gate.py $(GROUP:%=--group %) $(ARGS)

demo: build
	@exec "$(EXECUTABLES)/primacy" demo $(ARGS)

LAST_RELEASE := $(lastword $(shell grep -oE 'from_[0-9a-f]{7,}' tests/e2e/releases/mod.rs))
last-release:
	@scripts/release.sh $(LAST_RELEASE:from_%=%)

test: PROFILE := quick
test-full: PROFILE := full
test-long: PROFILE := long
test-promises: PROFILE := promises
test-upgrade test-release: PROFILE := releases
test-release: ONLY := $(LAST_RELEASE)::embedded
test test-full test-long test-promises test-upgrade test-release:
	@scripts/setup.sh tests
	@scripts/alone.sh scripts/test.py $(PROFILE) $(if $(value ONLY),--only '$(value ONLY)') $(STORE:%=--store %) $(PG:%=--pg %) $(PART:%=--part %) \
	    $(if $(value EXCEPT),--except '$(value EXCEPT)') $(if $(STRICT),--strict) $(if $(RERUN),--rerun)

# See docs/develop/testing.md. With EXECUTABLE, nothing is built.
test-patroni: $(if $(EXECUTABLE),,build)
	@scripts/setup.sh tests $(if $(filter zookeeper exhibitor,$(STORE)),zookeeper)
	@$(AS_ROOT) env PRIMACY_TEST_PG_BIN="$$PRIMACY_TEST_PG_BIN" \
	    scripts/alone.sh scripts/test-patroni.py --store $(or $(STORE),etcd3) $(if $(RERUN),--rerun) $(if $(CHECKOUT),--checkout "$(CHECKOUT)") \
	    $(ARGS) "$(or $(EXECUTABLE),$(EXECUTABLES)/primacy)" $(FEATURES)

# Builds as the calling user, and tests as root. With PACKAGE, nothing is built. DEBIAN=13 chooses the release of the hosts.
test-deb:
	@scripts/setup.sh tests deb debootstrap
	@set -e; package=$${PACKAGE:-$$(scripts/deb.sh)}; \
	    for test in deb deb-replace deb-reboot deb-late; do $(AS_ROOT) env DEBIAN=$(DEBIAN) scripts/test-$$test.sh "$$package"; done

test-ansible:
	@scripts/setup.sh tests deb debootstrap ansible
	@set -e; package=$${PACKAGE:-$$(scripts/deb.sh)}; \
	    $(AS_ROOT) env DEBIAN=$(DEBIAN) scripts/test-ansible.sh "$$package"

test-dist:
	@scripts/setup.sh deb rpm debootstrap test-dist
	@set -e; files=$$(scripts/dist.sh); $(AS_ROOT) scripts/test-dist.sh "$$files"

test-container:
	@scripts/setup.sh tests deb containers debootstrap
	$(CARGO) fetch --locked
	@PATH="$$PATH:$$HOME/.cargo/bin"; \
	    $(AS_ROOT) env DEBIAN=$(DEBIAN) PACKAGE="$(PACKAGE)" \
	    scripts/test-container.sh "$$(rustc --print sysroot)" "$${CARGO_HOME:-$$HOME/.cargo}/registry"

test-kubernetes: setup build
	@$(AS_ROOT) env PATH="$$PATH" scripts/test-kubernetes.sh "$(EXECUTABLES)/primacy"

test-docs: setup
	$(CARGO) test --workspace --locked --doc

# See deny.toml. Only the advisories need the network, for their database: CHECKS="bans licenses sources" omits them.
audit: setup
	@set -e; bin=$$(scripts/conda.sh cargo-deny=0.19); PATH=$$bin:$$PATH $(CARGO) deny --locked --workspace check $(CHECKS)

# Uses new seeds unless `--seed` is given. `primacy-sim minimise SEED` shrinks a failing run.
sim:
	@scripts/setup.sh
	@exec $(CARGO) run --profile sim --locked --quiet -p primacy-sim -- run $(ARGS)

# See docs/develop/simulator.md. MUTANTS="NAME ..." selects a subset.
sim-mutants:
	@scripts/setup.sh
	@scripts/sim-mutants.sh $(MUTANTS) $(if $(PART),$$(basename --suffix .patch testing/sim/mutants/*.patch | split --number r/$(PART)))

sim-seeds:
	@scripts/setup.sh tests
	$(CARGO) nextest run --cargo-profile sim --locked -p primacy-sim --test simulation --run-ignored only

# See testing/seal-model/src/lib.rs. One search needs up to 4 GB of memory.
seal-model:
	@scripts/setup.sh tests
	$(CARGO) nextest run --locked -p primacy-seal-model --run-ignored all --no-capture

# See docs/develop/testing.md. Builds as the calling user, and runs as root.
chaos:
	@scripts/setup.sh tests root zookeeper pgbackrest
	@scripts/program.sh consul >/dev/null
	@-scripts/program.sh kube-apiserver >/dev/null
	$(CARGO) build --locked --workspace --bin primacy --bin primacy-chaos --examples
	@exec $(AS_ROOT:%=% --preserve-env=PRIMACY_AGENT_COMMAND,PRIMACY_TEST_PG_BIN,PRIMACY_TEST_PATRONI_BIN) \
	    scripts/alone.sh "$(EXECUTABLES)/primacy-chaos" $(ARGS)

# Takes an hour. With EXECUTABLE, nothing is built.
soak: $(if $(EXECUTABLE),,build)
	@scripts/setup.sh tests root pgbackrest
	@$(AS_ROOT) scripts/alone.sh scripts/manual.py --executable "$(or $(EXECUTABLE),$(EXECUTABLES)/primacy)" tests/manual/soak.md

# Fuzzes every parser of external input, with EXECUTIONS inputs per target, for at most FUZZ_SECONDS (docs/develop/testing.md).
EXECUTIONS ?= 1000000
FUZZ_SECONDS ?= 300
fuzz:
	@scripts/setup.sh tests
	PRIMACY_FUZZ_EXECUTIONS=$(EXECUTIONS) PRIMACY_FUZZ_SECONDS=$(FUZZ_SECONDS) \
	    $(CARGO) nextest run --profile fuzz --cargo-profile fuzz --workspace --locked --lib --test config --test model \
	    --run-ignored only --no-fail-fast $(PART:%=--partition count:%) -E 'not package(primacy-seal-model)'

# The benchmark client is optimized too, so that it does not distort the results.
bench:
	@scripts/setup.sh tests root zookeeper pgbouncer pgbackrest
	@scripts/program.sh consul >/dev/null
	@-scripts/program.sh kube-apiserver >/dev/null
	$(CARGO) build --release --locked -p primacy -p primacy-bench
	@exec scripts/alone.sh "$${CARGO_TARGET_DIR:-target}/release/primacy-bench" $(ARGS)

# With PRIMACY_WRITE_DOCS, the tests that check the generated pages rewrite them.
docs:
	@scripts/setup.sh tests
	PRIMACY_WRITE_DOCS=1 $(NEXTEST) --test config --test ha --test model --bin primacy

.PHONY: book
book:
	@scripts/setup.sh --only python3
	@scripts/book.py

fmt:
	$(CARGO) fmt --all

lint: lint-scripts
	@for patch in testing/sim/mutants/*.patch; do git apply --check $$patch || { echo "update the mutant $$patch" >&2; exit 1; }; done
	@tree=$$($(CARGO) tree --locked -p primacy-agent -e normal --prefix none) && ! echo "$$tree" | grep -E '^(primacy-ctl|ratatui|axum) ' \
	    || { echo "the agent must use primacy-client, and none of the front ends" >&2; exit 1; }
	$(CARGO) fmt --all --check
	$(CARGO) clippy --workspace --all-targets --locked -- --deny warnings

lint-workflows:
	@set -e; bin=$$(scripts/conda.sh actionlint=1.7); $$bin/actionlint

# These scripts are older than their linters. Add none.
UNLINTED := cargo.sh deb.sh debian-root.sh manual-stand-in.py manual.py mirror.sh pg-root.sh program.sh setup.sh sim-mutants.sh \
    test-container.sh test-deb.sh units.sh
LINTED := $(filter-out $(addprefix scripts/,$(UNLINTED)),$(wildcard scripts/*))
# mypy would need the drivers that this script imports.
DRIVERS := tests/e2e/router/drivers.py
lint-scripts:
	@scripts/setup.sh linters git
	shellcheck --external-sources $(filter %.sh,$(LINTED)) .ci/* tests/manual/functions.sh packaging/debian/pg_* packaging/link-patroni
	cd packaging/ansible && LC_ALL=C.UTF-8 ansible-lint --offline --strict --profile production playbook.yml inventory.yml < /dev/null
	$$(scripts/venv.sh linters)/ruff check --no-cache --line-length 140 --select ANN,B,E,F,I,UP --target-version py311 $(filter %.py,$(LINTED)) $(DRIVERS)
	$$(scripts/venv.sh linters)/ruff format --no-cache --line-length 140 --diff $(filter %.py,$(LINTED)) $(DRIVERS)
	$$(scripts/venv.sh linters)/mypy --strict --cache-dir /dev/null $(filter %.py,$(LINTED))
