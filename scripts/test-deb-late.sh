#!/bin/bash
# Boots two members, a witness, and a router on isolated machines with systemd. Their volumes, addresses, and names come 30 s late:
#
#     scripts/test-deb-late.sh "$(scripts/deb.sh)"
#
# Needs root, namespaces, and cgroup v2. The installations affect only a temporary directory.
set -euo pipefail
cd "$(dirname "$0")/.."
package=$(realpath "${1:?which package?}")
# shellcheck source=scripts/machines.sh
. scripts/machines.sh
export ADDRESSES=''
hosts=(pg1 pg2 witness) rows=0
declare -A number=([pg1]=11 [pg2]=12 [witness]=13)
declare -A unit=([pg1]=primacy [pg2]=primacy [witness]=primacy-witness)
declare -A volume=([pg1]=/var/lib/postgresql [pg2]=/var/lib/postgresql [witness]=/var/lib/primacy-witness)

# add_volume HOST COMMAND: lists the volume in fstab. These machines have no devices, so the mount depends on this command instead.
add_volume() {
    use_machine "$1"
    printf '%s\n' '[Unit]' DefaultDependencies=no StartLimitIntervalSec=0 '[Service]' Type=oneshot RemainAfterExit=yes \
        "ExecStart=/bin/sh -c '$2'" > "$root/etc/systemd/system/device.service"
    echo "/srv/volume ${volume[$1]} none bind,nofail,x-systemd.requires=device.service" >> "$root/etc/fstab"
}
query() {
    on witness timeout 20 psql -XAtqc "$1" 'host=10.0.0.13 port=5000 user=app password=secret dbname=postgres'
}
whole() {
    wait_for 180 "a commit through the router" query "INSERT INTO ledger VALUES ($((++rows)))"
    [[ $(query 'SELECT count(DISTINCT id) FROM ledger') == "$rows" ]] || fail "rows are missing"
    wait_for 120 "a failover to be possible" prints 'A failover would work' on pg1 primacy check
}
# prints PATTERN COMMAND...
prints() {
    local output
    output=$("${@:2}") || true
    grep -E -- "$1" <<< "$output" || ! echo "$output"
}
# shows HOST PATTERN: waits until the status of the host's service matches, and prints the line.
shows() {
    wait_for 60 "$1 to show '$2'" prints "$2" on "$1" systemctl status --lines 0 "${unit[$1]}"
    cat "$work/seen"
}
has_restarted_often() {
    (($(on "$1" systemctl show --property NRestarts --value "${unit[$1]}") > 6))
}

say "two members and a witness, each with a volume"
start_network
for host in "${hosts[@]}"; do
    power_on "$host" "${number[$host]}"
    install -m 644 "$package" "$root/primacy.deb"
    inside sh -ec "dpkg --force-unsafe-io -i /primacy.deb
        mkdir -p ${volume[$host]}; cp -a ${volume[$host]} /srv/volume; mount --bind /srv/volume ${volume[$host]}" > /dev/null
done
on pg1 primacy init shop --address 10.0.0.11 --clients 10.0.0.0/24
on pg1 primacy edit-config -q --force -s ttl=30 -s retry_timeout=10 -s primary_silence_timeout=6
on pg1 psql -U postgres -qc "CREATE USER app PASSWORD 'secret'; CREATE TABLE ledger (id int); GRANT ALL ON ledger TO app"
on pg1 primacy invite --address 10.0.0.12 | on pg2 primacy join
for role in witness router; do
    on pg1 primacy invite --address 10.0.0.13 "--$role" | on witness primacy join
done
whole

# The mount of pg1 fails, as after systemd's timeout for a device. That of the witness waits. systemd does not know that of pg2.
add_volume pg1 'test -e /run/device'
add_volume witness 'until test -e /run/device; do sleep 1; done'
on witness sh -ec "sed -i '/^raft:/a \  bind_addr: late.test:2380' /etc/primacy/witness.yml
    sed -i 's/\*:5000/10.0.0.13:5000/' /etc/primacy/router.yml
    sed -i 's/^hosts:.*/hosts: files/' /etc/nsswitch.conf"

say "all hosts lose power, and boot without volumes and addresses"
for host in "${hosts[@]}"; do
    power_off "$host" KILL
done
for host in "${hosts[@]}"; do
    begin_boot "$host" "${number[$host]}" true
done
sleep 30
shows pg1 'waiting to start again: the volume /var/lib/postgresql is not mounted'
shows pg2 'waiting to start again: /var/lib/postgresql/shop is missing'
prints 'witness.mount +start +waiting' on witness systemctl list-jobs
for host in "${hosts[@]}"; do
    [[ ! $(on "$host" find "${volume[$host]}" -name shop -o -name store) ]] || fail "$host has written below its mount point"
done

say "the volumes come"
on pg1 touch /run/device
on pg2 mount --bind /srv/volume "${volume[pg2]}"
on witness touch /run/device
shows pg1 'waiting to start again: cannot listen on 10.0.0.11:2380'
shows pg2 'waiting to start again: cannot listen on 10.0.0.12:2380'
shows witness 'waiting to start again: cannot listen on late.test:2380'
for host in "${hosts[@]}"; do
    wait_for 60 "$host to pass systemd's usual limit of starts" has_restarted_often "$host"
done

say "the addresses and the name come"
for host in "${hosts[@]}"; do
    on "$host" ip address add "10.0.0.${number[$host]}/24" dev eth0
    [[ $host != pg1 ]] || shows pg1 'waiting for the store'
done
on witness sh -c 'echo 10.0.0.13 late.test >> /etc/hosts'
whole

say "an invalid configuration ends the restarts"
for host in witness pg2; do
    on "$host" sh -c "sed -i '1i [' /etc/primacy/*.yml; ! systemctl restart ${unit[$host]}"
    shows "$host" 'Active: failed'
    shows "$host" 'Status: "the configuration cannot be used'
done
say "passed"
