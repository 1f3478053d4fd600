#!/bin/bash
# Runs the playbook and the inventory of a package over SSH, on four isolated machines with systemd:
#
#     scripts/test-ansible.sh "$(scripts/deb.sh)"
#
# Needs root, namespaces, and cgroup v2. The installations affect only a temporary directory.
set -euo pipefail
cd "$(dirname "$0")/.."
package=$(realpath "${1:?which package?}")
# shellcheck source=scripts/machines.sh
. scripts/machines.sh
export ADDRESSES='' LC_ALL=C.UTF-8
application='host=10.0.0.20 port=5000 user=app password=secret dbname=shop sslmode=verify-full sslrootcert=/etc/primacy/router-tls/all.pem'

# Replaces $base with a Debian that has SSH and Python, and no PostgreSQL server. The hosts have no internet, so apt's cache has the packages.
prepare_image() {
    use_machine image
    printf '#!/bin/sh\nexit 101\n' > "$root/usr/sbin/policy-rc.d"
    chmod 755 "$root/usr/sbin/policy-rc.d"
    echo force-unsafe-io > "$root/etc/dpkg/dpkg.cfg.d/fast"
    chroot "$root" env -u TMPDIR DEBIAN_FRONTEND=noninteractive sh -ec '
        apt-get update
        apt-get install -y --no-install-recommends openssh-server python3-apt xz-utils
        apt-get purge -y postgresql-'"$major"'
        apt-get install -y --no-install-recommends --download-only postgresql-'"$major"' pgbackrest
        rm /usr/sbin/policy-rc.d /etc/postgresql-common/createcluster.d/primacy.conf
        touch /var/lib/apt/lists
        install -d -o postgres -g postgres /srv/backups' > "$work/log" 2>&1 || fail "$(tail "$work/log")"
    cp -a "$root/srv/backups" "$work/backups"
    ssh-keygen -q -t ed25519 -N '' -f "$work/key"
    install -D -m 600 "$work/key.pub" "$root/root/.ssh/authorized_keys"
    echo "10.0.0.* $(< "$root/etc/ssh/ssh_host_ed25519_key.pub")" > "$work/known_hosts"
    umount "$root"
    rmdir "$root"
    base=$own/upper:$base
}
# new_host HOST NUMBER MEGABYTES: the hosts share this machine's memory, so each reports only a part to `init --tune`.
new_host() {
    use_machine "$1"
    mount --bind "$work/backups" "$root/srv/backups"
    power_on "$1" "$2"
    on "$1" sh -ec "sed '/^MemTotal:/c MemTotal: $(($3 * 1024)) kB' /proc/meminfo > /run/meminfo; mount --bind /run/meminfo /proc/meminfo"
}
# Runs the playbook with the output that would most likely show a key.
play() {
    local code=0 files=$work/package/usr/share/primacy/ansible
    ANSIBLE_HOME=$work/ansible ANSIBLE_SSH_CONTROL_PATH_DIR=$(mktemp -dp "$work" XXX) ANSIBLE_PIPELINING=1 \
        nsenter --target "$(< "$work/switch/pid")" --net ansible-playbook -vvv --diff --inventory "$files/inventory.yml" "$files/playbook.yml" \
        --user root --private-key "$work/key" --ssh-common-args "-F /dev/null -o UserKnownHostsFile=$work/known_hosts" \
        -e "@$work/variables.yml" -e "primacy_package=$package" -e ansible_python_interpreter=/usr/bin/python3 "$@" < /dev/null > "$work/log" 2>&1 || code=$?
    grep -A 5 '^PLAY RECAP' "$work/log" >&2
    ! grep -qE -- '-----BEGIN|primacy-invitation|repo1-path=|TOKEN' "$work/log" || fail "the output contains an invitation, a key, or another secret"
    return "$code"
}
must_play() {
    play || fail "$(grep -E -A 50 '^(fatal|failed|ERROR)' "$work/log" | cut -c -1000)"
}
changes_nothing() {
    must_play
    [[ $(grep -c ' changed=0 .* failed=0 ' "$work/log") == 4 ]] || fail "$(grep -E '^(TASK|changed)' "$work/log")"
}
query() {
    on "$1" psql -U postgres -XAtqc "$2"
}
has_written_more() {
    (($(wc -l < "$work/app/root/acknowledged") > $1))
}
# Waits for a clean check and a new commit. Every acknowledged row must exist.
whole() {
    wait_for 90 "check to pass" on pg1 primacy check
    wait_for 60 "a commit" has_written_more "$(wc -l < "$work/app/root/acknowledged")"
    sort "$work/app/root/acknowledged" > "$work/expected"
    on app psql "$application" -XAtc 'TABLE ledger' | sort > "$work/present"
    [[ ! $(comm -23 "$work/expected" "$work/present") ]] || fail "acknowledged rows are missing"
    say "all $(wc -l < "$work/expected") acknowledged rows exist after $SECONDS s"
}

say "four empty hosts, of which pg3 is smaller"
dpkg-deb --extract "$package" "$work/package"
echo "primacy_notify_command: \"cat >> '/srv/backups/notifications' # TOKEN\"" > "$work/variables.yml"
prepare_image
start_network
inside ip address add 10.0.0.1/24 dev lan
new_host pg1 11 1024
new_host pg2 12 1024
new_host pg3 13 512
new_host app 20 512

say "the first run creates the cluster"
must_play
[[ $(for host in pg1 pg2 pg3; do query "$host" 'SHOW shared_buffers'; done | xargs) == '256MB 256MB 128MB' ]] || fail "the members are not tuned"
on app systemctl is-active --quiet primacy-witness
on pg1 primacy test-notification
[[ $(grep -c 'This is a test' "$work/backups/notifications") == 3 ]] || fail "the members have not sent their test messages"
system=$(query pg1 'SELECT system_identifier FROM pg_control_system()')
leader=$(on pg1 primacy dsn --format json | grep -o 'pg[1-3]')
query "$leader" "CREATE USER app PASSWORD 'secret'"
query "$leader" 'CREATE DATABASE shop OWNER app'
on app psql "$application" -Xqc 'CREATE TABLE ledger (id uuid PRIMARY KEY)'
inside touch /acknowledged
inside systemd-run --quiet --property Restart=always --property StartLimitIntervalSec=0 sh -c "
    while echo 'INSERT INTO ledger VALUES (gen_random_uuid()) RETURNING id;'; do sleep 0.1; done |
        psql '$application' -XAtq >> /acknowledged 2>> /errors"
whole

say "the second run changes nothing"
changes_nothing
whole
[[ ! -s $work/app/root/errors ]] || fail "the client has seen: $(< "$work/app/root/errors")"

say "pg1 is wiped. It creates no cluster while Ansible cannot reach the other hosts"
power_off pg1 KILL
umount --recursive "$work/pg1/root"
rm -r --one-file-system "$work/pg1"
new_host pg1 11 1024
for host in pg2 pg3 app; do on "$host" systemctl stop ssh; done
! play --limit pg1 || fail "the playbook has succeeded"
grep -q 'No member of shop was found' "$work/log" || fail "$(tail -n 50 "$work/log")"
[[ ! -e $work/pg1/root/etc/primacy/tls ]] || fail "pg1 has created a cluster"
for host in pg2 pg3 app; do on "$host" systemctl start ssh; done

say "the third run makes pg1 a member again"
must_play
whole
[[ $(query pg1 'SELECT system_identifier FROM pg_control_system() WHERE pg_is_in_recovery()') == "$system" ]] || fail "pg1 is not a standby of the cluster"
say "passed"
