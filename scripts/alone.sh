#!/bin/bash
# Runs a command that starts clusters when no other such command runs. Two of them would starve each other's leases.
#
#     scripts/alone.sh COMMAND...
set -euo pipefail
# Each user can lock a directory that another user has created.
lock=/var/tmp/primacy-test-clusters.lock
(umask 022 && mkdir -p "$lock")
flock --nonblock "$lock" true || echo "Waiting for the end of another test run, which has locked $lock ..." >&2
# A server that outlives the command must not keep the lock.
exec flock --close "$lock" "$@"
