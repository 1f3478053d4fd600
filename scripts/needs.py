"""The optional prerequisites of tests. A word in a test's name says that the test needs one."""

import os
import re
import subprocess
from dataclasses import dataclass
from pathlib import Path

# Only these executables start servers. A unit test may have "consul" in its name, and needs nothing.
SERVER_TESTS = "(binary(=e2e) | binary(=stores) | binary(=server))"
TIERS = ["quick", "full", "long"]
NEWEST_PGBACKREST = "PRIMACY_TEST_NEWEST_PGBACKREST"


class Unavailable(Exception):
    """The reason why this machine cannot offer something."""


@dataclass(frozen=True)
class Need:
    name: str
    # A regular expression for the names of the tests.
    words: str
    # A shell command that installs the prerequisite, or fails with the reason as its last line.
    command: str
    # The first tier with such a test. Earlier tiers do not install the prerequisite.
    tier: str = "quick"
    among: str = SERVER_TESTS
    # The environment variable in which the tests expect the command's output.
    variable: str | None = None
    # The chosen version of PostgreSQL can rule the tests out. Their omission is then no error.
    depends_on_version: bool = False

    @property
    def tests(self) -> str:
        return f"{self.among} & test(/{self.words}/)"


def output(command: str) -> str:
    result = subprocess.run(command, shell=True, capture_output=True, text=True, check=False)
    if result.returncode != 0:
        lines = result.stderr.strip().splitlines()
        raise Unavailable(lines[-1] if lines else f"`{command}` failed")
    return result.stdout.strip()


def installed_majors() -> list[int]:
    names = (path.parts[-3] for path in Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    return sorted(int(name) for name in names if name.isdigit())


def choose_postgresql(wanted: int | None) -> int:
    """Sets PRIMACY_TEST_PG_BIN, and returns the major version."""
    if wanted or "PRIMACY_TEST_PG_BIN" not in os.environ:
        installed = installed_majors()
        # With several versions, the newest one is the target of upgrades. Some tests use parameters of version 15.
        usual = max((major for major in installed[:-1] if major >= 15), default=installed[-1])
        os.environ["PRIMACY_TEST_PG_BIN"] = output(f"scripts/pg-root.sh {wanted or usual}")
    return int(re.findall(r"\d+", output('"$PRIMACY_TEST_PG_BIN/postgres" --version'))[0])


def only_if(condition: bool, reason: str, command: str = "true") -> str:
    return command if condition else f"echo '{reason}' >&2; false"


def upgrade_target(major: int) -> str:
    """Returns a command that prints its programs. It fails if they lack a table option that a later minor release of the source writes."""
    is_too_old = 'grep -q pg_attver "$PRIMACY_TEST_PG_BIN/postgres" && ! grep -q pg_attver "$bin/postgres"'
    refuse = only_if(False, f"the available release of {major} is too old for this source")
    return f'bin=$(scripts/pg-root.sh {major}) && if {is_too_old}; then {refuse}; else echo "$bin"; fi'


def needs(major: int) -> list[Need]:
    newer = min((other for other in installed_majors() if other > major), default=min(max(major + 1, 17), 19))
    confined = only_if(False, "it may not create namespaces here; a container needs --privileged")
    namespaces = f"if unshare --mount --net true; then scripts/setup.sh root; else {confined}; fi"
    root = only_if(os.geteuid() == 0, "run make with sudo", namespaces)
    upgrade = only_if(newer > major, f"none is known after {major}", upgrade_target(newer))
    drivers = "scripts/setup.sh pgbouncer drivers frameworks && scripts/venv.sh sqlalchemy && scripts/program.sh node-postgres"
    drivers += " && scripts/program.sh pgjdbc"
    return [
        Need("root", "as_root", root, among="all()"),
        Need(
            "a newer PostgreSQL",
            "^(major_upgrade|upgrading)::|kept_member|life_of|pgbackrest_and_upgrade",
            upgrade,
            variable="PRIMACY_TEST_NEWER_PG_BIN",
            depends_on_version=newer == major,
        ),
        Need("Consul", "consul", "scripts/program.sh consul"),
        Need("ZooKeeper", "zookeeper", "scripts/setup.sh zookeeper"),
        Need("Kubernetes", "kubernetes", "scripts/program.sh kube-apiserver"),
        Need("PgBouncer", "pgbouncer", "scripts/setup.sh pgbouncer"),
        Need(
            "PostgreSQL 17 or later",
            "^slots::.*failover_slot|login_trigger",
            only_if(major >= 17, "add PG=17"),
            "full",
            depends_on_version=True,
        ),
        Need("PostgreSQL 19 or later", "^postgresql_19::", only_if(major >= 19, "add PG=19"), "full", depends_on_version=True),
        Need("pgBackRest", "pgbackrest", "scripts/setup.sh pgbackrest"),
        Need("an S3 server", "object_store", "scripts/conda.sh seaweedfs", "full", variable="PRIMACY_TEST_SEAWEEDFS"),
        Need("Prometheus", "prometheus", "scripts/setup.sh prometheus", "full"),
        Need("keepalived", "keepalived", "scripts/setup.sh keepalived", "full"),
        Need("an LDAP server", "^manual::.*ldap", "scripts/setup.sh slapd", "full"),
        Need("vip-manager", "vip_manager", "scripts/program.sh vip-manager", "full"),
        Need("pgjdbc", "pgjdbc", "scripts/setup.sh drivers && scripts/program.sh pgjdbc", "full"),
        Need("postgres.js", "postgres_js", "scripts/program.sh node-postgres", "full"),
        Need("systemd", "systemd_units", "scripts/setup.sh systemd", "full"),
        Need("tmux", "^top::|browser", "scripts/setup.sh tmux", "full"),
        Need("Chromium", "browser", "scripts/setup.sh browser", "full"),
        Need("PostgreSQL 13", "from_13", only_if(major == 13, "add PG=13"), "long", depends_on_version=True),
        Need("the newest pgBackRest", "newest_pgbackrest", "scripts/pg-root.sh pgbackrest", "full", variable=NEWEST_PGBACKREST),
        Need(
            "PostgreSQL's test suites",
            "^router::suites::",
            f"scripts/postgres-suites.sh {major}",
            "long",
            depends_on_version=major < 15 or major not in installed_majors(),
        ),
        Need("Barman", "^clients::barman", "scripts/setup.sh barman", "long"),
        Need("check_patroni", "check_patroni", "scripts/venv.sh check_patroni", "long"),
        Need("a mock of AWS", "::aws", "scripts/venv.sh aws", "long"),
        Need("more drivers", "all_drivers", drivers, "long"),
    ]


def install(tier: str, major: int, tests: list[str]) -> dict[Need, str]:
    """Installs what the tier and these further tests need. Returns each prerequisite that this machine cannot offer, with the reason."""
    missing = {}
    for need in needs(major):
        if TIERS.index(need.tier) > TIERS.index(tier) and not any(re.search(need.words, test) for test in tests):
            continue
        try:
            printed = output(need.command)
            if need.variable:
                os.environ[need.variable] = printed
        except Unavailable as reason:
            missing[need] = str(reason)
    return missing
