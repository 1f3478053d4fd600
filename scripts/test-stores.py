#!/usr/bin/env python3
"""Tests every store, and fails if a test fails. Arguments choose parts: contract, faults, scenarios, mixed."""

import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
STORES = ["etcd3", "etcd", "consul", "zookeeper", "kubernetes", "raft"]
# The scenarios whose results depend on the store.
SCENARIOS = "failsafe|freeze_agent|freeze_node|kill_agent|kill_node|partition|pause|quorum_loss|switchover|sync_loss"


def scenarios(store: str) -> str:
    # The API server of the tests is outside of all partitions, and `store status` does not show its etcd.
    modules = "kill_agent" if store == "kubernetes" else SCENARIOS
    # These two endings only choose another store for the same scenario.
    return f"test(/^({modules})::/) and not test(/(::etcd3|_on_etcd2)$/)"


# The runs of each part: the store of all clusters (None lets each test choose), nextest's filter, and its --run-ignored.
PARTS: dict[str, list[tuple[str | None, str, str]]] = {
    "contract": [(None, "package(primacy-dcs) and kind(test) or package(primacy-raft)", "all")],
    "faults": [(None, "test(/^(consul|kubernetes|migration|store_faults|store_members)::/)", "only")],
    "scenarios": [(store, scenarios(store), "default") for store in STORES],
    "mixed": [(store, "test(/^mixed(_pause)?::/)", "all") for store in STORES if store not in ("kubernetes", "raft")],
}


def main() -> None:
    parts = sys.argv[1:] or list(PARTS)
    if unknown := set(parts) - set(PARTS):
        sys.exit(f"unknown: {', '.join(sorted(unknown))}. {__doc__}")
    failed = []
    for part in parts:
        for store, tests, ignored in PARTS[part]:
            name = f"{part} on {store}" if store else part
            print("---", name, flush=True)
            environment = dict(os.environ)
            if store:
                environment["PRIMACY_TEST_STORES"] = store
            command = ["scripts/cargo.sh", "nextest", "run", "--workspace", "--locked", "--run-ignored", ignored, "-E", tests]
            if subprocess.run(command, cwd=ROOT, env=environment, check=False).returncode != 0:
                failed.append(name)
    if failed:
        sys.exit(f"failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
