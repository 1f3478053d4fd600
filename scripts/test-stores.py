#!/usr/bin/env python3
"""Tests every store, and writes what passed into the table of docs/develop/store-tests.md.

Arguments choose parts: contract, faults, scenarios, mixed. The results of the others are kept in target/stores.json.
"""

import json
import os
import subprocess
import sys
import xml.etree.ElementTree as xml
from pathlib import Path

ROOT = Path(__file__).parent.parent
# nextest writes it there whatever CARGO_TARGET_DIR is.
REPORT = ROOT / "target/nextest/stores/junit.xml"
RESULTS = ROOT / "target/stores.json"
PAGE = ROOT / "docs/develop/store-tests.md"
BEGIN, END = "<!-- results -->\n", "<!-- end of results -->\n"

# The section that names a store, and the program that tests its contract.
STORES = {
    "etcd3": "primacy-dcs::etcd3",
    "etcd": "primacy-dcs::etcd2",
    "consul": "primacy-dcs::consul",
    "zookeeper": "primacy-dcs::zookeeper",
    "kubernetes": "primacy-dcs::kubernetes",
    "raft": "primacy-raft",
}

# The scenarios whose results depend on the store.
SCENARIOS = "failsafe|freeze_agent|freeze_node|kill_agent|kill_node|partition|pause|quorum_loss|switchover|sync_loss"

# Column: the tests that must have passed. {program} and {store} stand for those of the row.
COLUMNS = {
    "Contract": ["{program} without_faults"],
    "Lost responses": ["{program} lost_answers"],
    "Leader killed": ["{program} leader_loss"],
    "Server frozen": ["{program} frozen_member"],
    "Majority lost": ["{program} quorum_loss"],
    "Delay of 500 ms": ["{program} a_slow_store_is_waited_for"],
    "Disk of the leader hangs": ["{program} hanging_leader"],
    "Leader killed, frozen, and cut off": ["primacy::e2e store_faults::one_server_lost::{store}"],
    "All servers restarted, restored from an old backup, and emptied": ["primacy::e2e store_faults::all_servers_lost::{store}"],
    "Disk of the leader hangs, and is full": ["primacy::e2e store_faults::disk_fails::{store}"],
    "Packets of the leader take 5 s, and those of all servers 0.5 s": ["primacy::e2e store_faults::packets_delayed::{store}"],
    "Clocks of the servers jump by hours": ["primacy::e2e store_faults::clocks_changed::{store}"],
    "Patroni 4.1 in the cluster": ["{store} mixed::"],
}
# The same tests under other names.
NAMES = {
    "primacy-raft without_faults": "primacy-raft tests::conformance::clients_keep_the_contract",
    "primacy-raft lost_answers": "primacy-raft tests::conformance::lost_answers_are_unknown",
    "primacy-raft leader_loss": "primacy-raft tests::conformance::the_leader_may_die",
    "primacy-raft frozen_member": "primacy-raft tests::conformance::a_frozen_member_blocks_no_client",
    "primacy-raft quorum_loss": "primacy-raft tests::conformance::without_quorum_nothing_is_claimed",
    "primacy-raft hanging_leader": "primacy-raft tests::conformance::leases_survive_a_hanging_leader",
    "primacy::e2e store_faults::one_server_lost::raft": "primacy::e2e store_faults::one_agent_lost::raft",
    "primacy::e2e store_faults::all_servers_lost::raft": "primacy::e2e store_faults::all_agents_lost::raft",
    "primacy-dcs::kubernetes without_faults": "primacy-dcs::kubernetes conformance::without_faults",
    "primacy-dcs::kubernetes frozen_member": "primacy-dcs::kubernetes conformance::frozen_member",
    "primacy-dcs::kubernetes leader_loss": "primacy-dcs::kubernetes conformance::leader_loss",
    "primacy-dcs::kubernetes quorum_loss": "primacy-dcs::kubernetes conformance::quorum_loss",
    "kubernetes mixed::": "primacy::e2e kubernetes::with_patroni",
}
# Why a cell has no test.
REASONS = {
    ("consul", "Disk of the leader hangs"): "only with a cluster, see below",
    ("kubernetes", "Disk of the leader hangs"): "only with a cluster, see below",
    ("raft", "Delay of 500 ms"): "only with a cluster, see below",
    ("raft", "Patroni 4.1 in the cluster"): "Patroni cannot join this store",
}


def run(results, store, tests, ignored="default"):
    """Runs tests, on one store if it is named, and takes note of each result."""
    environment = dict(os.environ)
    if store:
        environment["PRIMACY_TEST_STORES"] = store
    command = [ROOT / "scripts/cargo.sh", "nextest", "run", "--profile", "stores", "--workspace", "--locked"]
    command += ["--run-ignored", ignored, "-E", tests]
    print("---", store or "each on its own store", flush=True)
    has_passed = subprocess.run(command, cwd=ROOT, env=environment, check=False).returncode == 0
    if not REPORT.exists():
        sys.exit(f"{REPORT} is missing: the tests were not built, see above")
    for suite in xml.parse(REPORT).getroot().iter("testsuite"):
        program = store or suite.get("name")
        for case in suite.iter("testcase"):
            passed = case.find("failure") is None and case.find("error") is None
            results[f"{program} {case.get('name')}"] = passed
    REPORT.unlink()
    RESULTS.write_text(json.dumps(results, indent=1, sort_keys=True))
    return has_passed


def matches(test, wanted):
    """Whether this is the test, or in the module, that is wanted."""
    return test.startswith(wanted) if wanted.endswith("::") else test == wanted


def cell(results, store, column):
    """A check mark, or what is missing."""
    wanted = []
    for test in COLUMNS[column]:
        test = test.format(store=store, program=STORES[store])
        wanted.append(NAMES.get(test, test))
    found = {test: passed for test, passed in results.items() if any(matches(test, it) for it in wanted)}
    if not found:
        return REASONS.get((store, column), "not run")
    failed = [f"`{test.split()[1]}`" for test, passed in found.items() if not passed]
    return f"**fails:** {', '.join(failed)}" if failed else "✔"


def write_table(results):
    lines = [f"| | {' | '.join(f'`{store}`' for store in STORES)} |", "|---" * (len(STORES) + 1) + "|"]
    for column in COLUMNS:
        lines.append(f"| {column} | {' | '.join(cell(results, store, column) for store in STORES)} |")
    before, rest = PAGE.read_text().split(BEGIN)
    after = rest.split(END)[1]
    PAGE.write_text(before + BEGIN + "\n".join(lines) + "\n" + END + after)


def main():
    parts = sys.argv[1:] or ["contract", "faults", "scenarios", "mixed"]
    unknown = set(parts) - {"contract", "faults", "scenarios", "mixed"}
    if unknown:
        sys.exit(f"unknown: {', '.join(sorted(unknown))}. {__doc__}")
    results = json.loads(RESULTS.read_text()) if RESULTS.exists() else {}
    passed = True
    if "contract" in parts:
        tests = "package(primacy-dcs) and kind(test) or package(primacy-raft)"
        passed &= run(results, None, tests, "all")
    if "faults" in parts:
        tests = "test(/^(consul|kubernetes|migration|store_faults|store_members)::/)"
        passed &= run(results, None, tests, "only")
    if "scenarios" in parts:
        for store in STORES:
            # The API server of the tests is outside of all partitions, and `store status` does not show its etcd.
            tests = "kill_agent" if store == "kubernetes" else SCENARIOS
            # These two endings only choose another store for the same scenario.
            passed &= run(results, store, f"test(/^({tests})::/) and not test(/(::etcd3|_on_etcd2)$/)")
    if "mixed" in parts:
        for store in STORES:
            if store not in ("kubernetes", "raft"):
                passed &= run(results, store, "test(/^mixed(_pause)?::/)", "all")
    write_table(results)
    sys.exit(not passed)


if __name__ == "__main__":
    main()
