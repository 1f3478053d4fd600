#!/bin/bash
# Runs the sample in packaging/kubernetes on a complete Kubernetes with one node, while a client commits through the Service:
#
#     scripts/test-kubernetes.sh EXECUTABLE [DIRECTORY]
#
# DIRECTORY caches the downloads, and has the logs of Kubernetes in `state`. Needs root, and all that scripts/kubernetes-cluster.sh needs.
set -euo pipefail
executable=$(realpath "${1:?which build of primacy?}")
directory=$(realpath -m "${2:-/var/tmp/primacy-test-cluster}")
cd "$(dirname "$0")/.."
state=$directory/state

say() {
    echo "--- $SECONDS s: $*" >&2
}
fail() {
    echo "FAILED: $*" >&2
    exit 1
}
# wait_for SECONDS WHAT COMMAND...: repeats the command until it succeeds.
wait_for() {
    local end=$((SECONDS + $1)) what=$2
    shift 2
    until "$@" > "$state/seen" 2>&1; do
        ((SECONDS < end)) || fail "waited in vain for $what; last seen: $(< "$state/seen")"
        sleep 1
    done
}

# Start the cluster, and continue on its node, which reaches the addresses of pods and Services.
if [[ ${3:-} != --on-node ]]; then
    coproc cluster { exec scripts/kubernetes-cluster.sh "$directory" "$executable"; }
    pid=$!
    trap 'kill "$pid" 2> /dev/null; wait' EXIT
    trap 'exit 1' INT TERM
    read -r _ <&"${cluster[0]}" || fail "Kubernetes did not start"
    "$directory/run" scripts/test-kubernetes.sh "$executable" "$directory" --on-node &
    wait $!
    exit
fi

show_logs() {
    kubectl --request-timeout 10s get pods,endpoints -L role || return
    kubectl get events --field-selector type=Warning
    kubectl logs --prefix --tail 40 -l cluster-name=demo
}
trap '[[ $? == 0 ]] || show_logs >&2' EXIT

export PGUSER=postgres PGPASSWORD=CHANGE-ME PGCONNECT_TIMEOUT=5
query() {
    timeout 120 /usr/lib/postgresql/15/bin/psql -XAtq -v ON_ERROR_STOP=1 -d tcp_user_timeout=10000 -c "$1"
}
address() {
    kubectl get service "$1" -o 'jsonpath={.spec.clusterIP}'
}
leader() {
    kubectl get pods -l role=primary -o 'jsonpath={.items[*].metadata.name}'
}
primacy() {
    kubectl exec demo-0 -- primacy "$@"
}
# Succeeds if all pods are current and ready, and both standbys stream, one of them synchronously.
is_healthy() {
    kubectl rollout status --watch=false statefulset/demo | grep complete &&
        [[ $(query "SELECT string_agg(sync_state, ' ' ORDER BY sync_state) FROM pg_stat_replication WHERE state = 'streaming'") == 'async sync' ]] &&
        primacy list | grep 'Sync Standby'
}
create() {
    kubectl apply -f packaging/kubernetes/role.yaml -f "$state/cluster.yaml" > /dev/null
    PGHOST=$(address demo)
    export PGHOST
    wait_for 300 "the new cluster" is_healthy
}
write() {
    local number=0
    until [[ -e $state/stop ]]; do
        number=$((number + 1))
        if query "INSERT INTO ledger VALUES ($number)" 2> /dev/null; then
            echo "$number" >> "$state/acknowledged"
        fi
        sleep 0.1
    done
}
has_more_commits_than() {
    (($(wc -l < "$state/acknowledged") > $1))
}
wait_for_commits() {
    wait_for "$1" "new commits" has_more_commits_than "$(($(wc -l < "$state/acknowledged") + 1))"
}
routes_to_primary() {
    [[ $(PGHOST=$(address demo-router) query 'SELECT pg_is_in_recovery()') == f ]]
}
recovers() {
    wait_for 300 "a healthy cluster" is_healthy
    wait_for_commits 60
    wait_for 120 "a session through the routers" routes_to_primary
}
# stop PROGRAM: kills a component of Kubernetes. It starts again unless a file holds it back.
stop() {
    kill -KILL "$(< "$state/$1.pid")"
}
not() {
    ! "$@"
}

say "the sample starts at the Pod Security level restricted, and commands in its pods find the configuration"
kubectl label namespace default pod-security.kubernetes.io/enforce=restricted > /dev/null
sed 's|image: primacy$|image: localhost/primacy:1|' packaging/kubernetes/cluster.yaml > "$state/cluster.yaml"
create
[[ $(PGHOST=$(address demo-replicas) query 'SELECT pg_is_in_recovery()') == t ]] || fail "demo-replicas leads to the primary"

say "the routers lead to the primary"
wait_for 120 "a session through the routers" routes_to_primary

say "the REST API refuses changes without the password"
url=http://$(kubectl get pod demo-0 -o 'jsonpath={.status.podIP}'):8008/config
status=$(curl --silent --noproxy '*' --output /dev/null --write-out '%{http_code}' --request PATCH --data '{"loop_wait": 9}' "$url")
[[ $status == 401 ]] || fail "PATCH /config is answered with $status"

say "a parallel hash join has more than 64 MB of shared memory"
query "CREATE UNLOGGED TABLE wide AS SELECT id, repeat('x', 1000) AS pad FROM generate_series(1, 100000) id; ANALYZE wide"
query "SET work_mem = '64MB'; SET parallel_setup_cost = 0; SET parallel_tuple_cost = 0; SET enable_mergejoin = off;
    SELECT max(a.pad || b.pad) FROM wide a JOIN wide b USING (id)" > /dev/null
query 'DROP TABLE wide; CREATE TABLE ledger (number int)'
: > "$state/acknowledged"
write &
writer=$!
wait_for_commits 60

say "the primary's pod is deleted"
old=$(leader)
kubectl delete pod "$old" > /dev/null
recovers
[[ $(leader) != "$old" ]] || fail "$old still leads"

say "a rolling update"
kubectl set image statefulset/demo primacy=localhost/primacy:2 > /dev/null
kubectl rollout status --timeout 10m statefulset/demo > /dev/null
recovers

say "a scheduled switchover survives a restart of the controller manager"
primacy switchover --force --scheduled 2100-01-01T00:00Z > /dev/null
echo '{"apiVersion": "v1", "kind": "Endpoints", "metadata": {"name": "orphan"}}' | kubectl create -f - > /dev/null 2>&1
stop kube-controller-manager
wait_for 120 "the removal of Endpoints without a Service" not kubectl get endpoints orphan
[[ $(primacy list) == *2100-01-01* ]] || fail "the switchover is gone"
primacy flush demo switchover --force > /dev/null

say "the primary continues while the API server is down for longer than agents bridge an outage by default"
started=$(query 'SELECT pg_postmaster_start_time()')
touch "$state/kube-apiserver.hold"
stop kube-apiserver
end=$((SECONDS + 110))
while ((SECONDS < end)); do
    wait_for_commits 30
done
rm "$state/kube-apiserver.hold"
recovers
[[ $(query 'SELECT pg_postmaster_start_time()') == "$started" ]] || fail "the primary was restarted or replaced"

say "all members are deleted, and return with addresses that the routers do not know"
kubectl delete pods -l application=patroni > /dev/null
recovers

touch "$state/stop"
wait "$writer"
query 'SELECT number FROM ledger' | sort > "$state/stored"
lost=$(sort "$state/acknowledged" | comm -23 - "$state/stored")
[[ ! $lost ]] || fail "acknowledged commits are lost: $lost"
say "all $(wc -l < "$state/acknowledged") acknowledged commits exist"

say "the cluster is removed as the manual says, and a new one starts"
removal=$(sed -n 's/^    \(kubectl delete .*\)/\1/p' docs/reference/stores.md)
bash -ec "${removal:?the manual has no commands}" > /dev/null 2>&1 || fail "$removal"
create
[[ $(query "SELECT to_regclass('ledger') IS NULL") == t ]] || fail "the new cluster has the old data"
say "passed"
