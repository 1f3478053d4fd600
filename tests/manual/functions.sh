# shellcheck shell=bash
# This `ssh` is a function, and its shell knows these functions too.
# shellcheck disable=SC2029,SC2032,SC2033
# For the pages that scripts/manual.py runs. Most functions work on the workstation, and expect the cluster of the quickstart.

PROJECT=$PWD
declare -A ADDRESS=([pg1]=10.0.0.11 [pg2]=10.0.0.12 [pg3]=10.0.0.13 [client]=10.0.0.14 [pg4]=10.0.0.15 [app]=10.0.0.20
    [app2]=10.0.0.21 [dr1]=10.0.0.31 [dr2]=10.0.0.32 [dr3]=10.0.0.33)
APP="host=10.0.0.20 port=5000 user=app password=secret dbname=shop sslmode=verify-full sslrootcert=/etc/primacy/router-tls/all.pem"
APP_HOST=app
MEMBERS="pg1 pg2 pg3 pg4"
# A page may change these three.
# shellcheck disable=SC1091
[[ ! -e /mnt/variables ]] || . /mnt/variables

ssh() {
    nsenter --target "$(< "/mnt/$1/pid")" --mount --net --uts --pid --ipc bash -ec "${*:2}"
}

fail() {
    echo "FAILED: $*" >&2
    exit 1
}

eventually() {
    local end=$((SECONDS + 90)) output
    until output=$("$@" 2>&1); do
        ((SECONDS < end)) || fail "waited in vain for: $*"$'\n'"$output"
        sleep 0.5
    done
    [[ ! $output ]] || echo "$output"
}

# prints PATTERN COMMAND...
prints() {
    local output
    output=$("${@:2}" 2>&1) || true
    grep -E -m 1 -- "$1" <<< "$output" || fail "no '$1' from: ${*:2}"$'\n'"$output"
}

# refused PATTERN COMMAND...: the command exits with 1, and shows no key.
refused() {
    local output code=0
    output=$("${@:2}" 2>&1) || code=$?
    [[ $code == 1 && $output != *"PRIVATE KEY"* ]] || fail "status $code from: ${*:2}"$'\n'"$output"
    prints "$1" echo "$output"
}

# stays_paused PATTERN HOST: each way to end the pause is refused with this text.
stays_paused() {
    local method
    refused "$1" ssh "$2" primacy resume
    refused "$1" ssh "$2" primacy edit-config --force -s pause=null
    for method in PATCH PUT; do
        prints "$1.* 409$" ssh "$2" "curl -sk --cert /etc/primacy/tls/host.pem -w ' %{http_code}' -X $method -d @- https://${ADDRESS[$2]}:8008/config" <<< '{"pause": false}'
    done
}

# owned_by COMMAND HOST: the commands name this operation, and do not advise `resume`.
owned_by() {
    local command
    for command in list check why; do
        prints "primacy $1. is not complete" ssh "$2" primacy $command
        [[ $(ssh "$2" primacy $command) != *'primacy resume'* ]] || fail "$command advises resume"
    done
    refused "primacy $1. is not complete" ssh "$2" primacy restart shop --rolling --force
}

# advice PATTERN: prints the first text in backticks on the standard input that begins with the pattern.
advice() {
    grep -oE "\`${1}[^\`]*\`" | head -n 1 | tr -d '`' | grep .
}

# stutter COMMAND...: kills the command later each time, until it ends by itself.
stutter() {
    local ms=10 code
    while code=0 && { timeout --foreground -s KILL "${ms}e-3" "$@" || code=$?; } && [[ $code == 137 || $code == 124 ]]; do
        ms=$((ms * 3 / 2))
    done
    return "$code"
}

# interrupt SIGNAL PATTERN COMMAND...: sends the signal when the command has printed a matching line.
interrupt() {
    : > /tmp/interrupted
    "${@:3}" &>> /tmp/interrupted &
    until grep -q -- "$2" /tmp/interrupted; do
        kill -0 $! || fail "no '$2' from: ${*:3}"$'\n'"$(< /tmp/interrupted)"
        sleep 0.02
    done
    kill "-$1" $!
    wait $! || true
    cat /tmp/interrupted
}

# with PATH: prints the hosts that pass this health check.
with() {
    for host in $MEMBERS; do
        if ssh "$host" curl -fskm 3 -o /dev/null "https://${ADDRESS[$host]}:8008/$1"; then echo "$host"; fi
    done | grep .
}

on_leader() {
    local leader
    leader=$(with primary) && ssh "$leader" "$@"
}

sql() {
    ssh "$APP_HOST" "psql '$APP' -qAt -v ON_ERROR_STOP=1" <<< "$1"
}

# Turns a host off, so that it does not even refuse connections.
lose() {
    ssh "$1" 'ip link set eth0 down; poweroff -ff' || true
}

revive() {
    ssh "$1" 'ip link set eth0 up; systemctl start primacy'
}

# follow_advice HOST WORDS COMMAND...: waits until the command advises `primacy WORDS…`, runs that on the host, and confirms.
follow_advice() {
    local line
    line=$(eventually prints "\`primacy $2" "${@:3}") || return
    line=${line#*"\`primacy $2"}
    ssh "$1" "primacy $2${line%%\`*}" <<< $'y\ny'
}

# Writes in one session for as long as that lasts, and records the acknowledged rows. It runs on the application's host.
write_forever() {
    while :; do
        # shellcheck disable=SC1091
        [[ ! -e /mnt/variables ]] || . /mnt/variables
        while echo 'INSERT INTO ledger VALUES (md5(random()::text)) RETURNING id;'; do sleep 0.05; done |
            psql "$APP" -qAt >> /mnt/acknowledged 2>> /mnt/errors || sleep 0.5
    done
}

start_application() {
    sql 'CREATE TABLE ledger (id text PRIMARY KEY)'
    touch /mnt/acknowledged /mnt/errors
    ssh "$APP_HOST" write_forever &> /dev/null &
}

has_written_more() {
    (($(wc -l < /mnt/acknowledged) > $1))
}

# The application writes, and every acknowledged row exists.
application_works() {
    eventually has_written_more "$(wc -l < /mnt/acknowledged)"
    sort /mnt/acknowledged > /mnt/expected
    local present missing
    present=$(sql 'TABLE ledger') || fail "cannot read the ledger"
    missing=$(sort <<< "$present" | comm -13 - /mnt/expected | wc -l)
    [[ $missing == 0 ]] || fail "$missing acknowledged rows are missing"
    ! grep -qs 'panicked at' /mnt/*/var/log/*.service.log || fail "$(grep 'panicked at' /mnt/*/var/log/*.service.log)"
}

healthy() {
    eventually on_leader primacy check > /dev/null
    application_works
}

# The same, and the application has seen no error since /mnt/errors was emptied.
undisturbed() {
    healthy
    [[ ! -s /mnt/errors ]] || fail "the application has seen: $(< /mnt/errors)"
}

# The same, but one transaction of the application's only connection may have failed.
disturbed_once() {
    healthy
    # psql prints several lines for a lost connection. The server's error may precede them, and PgBouncer adds its own.
    (($(grep -v 'server conn crashed' /mnt/errors | grep -cE 'ERROR:|FATAL:|psql: error: connection to server at') <= 1 &&
        $(grep -c 'was lost$' /mnt/errors) <= 1)) ||
        fail "the application has seen: $(< /mnt/errors)"
}

# forecasts_as_in PAGE: `check` promises the times that the page prints. scripts/manual.py itself compares no numbers.
forecasts_as_in() {
    local forecasts forecast
    mapfile -t forecasts < <(grep -oE '(A failover would|If site).* about [0-9]+ s' "$PROJECT/$1" | sort -u)
    ((${#forecasts[@]})) || fail "$1 has no forecast"
    for forecast in "${forecasts[@]}"; do eventually prints "${forecast//pg[1-4]/pg.}" on_leader primacy check; done
}

# Remembers the present time for the manual's commands, and the rows that were acknowledged before it.
note_moment() {
    [[ ! -e /mnt/acknowledged ]] || cp /mnt/acknowledged /mnt/acknowledged-then
    date --utc '+%F %T.%6N+00' > /mnt/moment
}

# rekey_cluster HOST:OPTIONS... changes the keys as certificates.md says, and then those of these witnesses and routers.
# FIRST_STEP replaces `primacy rekey`, and runs on the workstation with $first set.
rekey_cluster() {
    local leader first host entry witnesses=() routers=()
    leader=$(with leader) first=$(with replica | head -n 1)
    for entry in "$@"; do
        if [[ $entry == *:--witness ]]; then witnesses+=("$entry"); else routers+=("$entry"); fi
    done
    mapfile -t standbys < <(with replica | tail -n +2)
    ssh "$first" primacy pause --wait
    eval "${FIRST_STEP:-ssh $first primacy rekey}"
    for entry in "${standbys[@]/%/:}" "${witnesses[@]}" "$leader:" "${routers[@]}"; do
        host=${entry%:*}
        ssh "$first" primacy invite --address "${ADDRESS[$host]}" "${entry#*:}" | ssh "$host" primacy join --rekey
    done
    eventually ssh "$first" primacy resume --wait
}
