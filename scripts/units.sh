#!/bin/bash
# Makes the unit files from packaging/systemd:
#
#     scripts/units.sh DIRECTORY [BIN]
#
# BIN is the directory of the programs (default: /usr/bin).
set -euo pipefail
cd "$(dirname "$0")/../packaging/systemd"
directory=${1:?into which directory?}
bin=${2:-/usr/bin}

# agent NAME COMMAND CONFIGURATION ENVIRONMENT HARDENING
agent() {
    sed -e "s|@NAME@|$1|" -e "s|@COMMAND@|$bin/$2|" -e "s|@CONFIGURATION@|$3|" -e "s|@ENVIRONMENT@|$4|" \
        -e "/@HARDENING@/{r $5" -e 'd}' agent.service.in > "$directory/$1"
}
agent primacy.service "primacy agent" /etc/primacy/primacy.yml /etc/primacy/env.conf hardening.conf
# Without its file, a start must fail visibly, because the host's agent may run under another name.
sed -i 's/^ConditionPathExists=/AssertPathExists=/' "$directory/primacy.service"
agent primacy@.service "primacy agent" /etc/primacy/%i.yml /etc/primacy/env.conf hardening.conf
# The patroni units are not hardened, because existing scripts may depend on the user's full privileges.
agent patroni.service patroni /etc/patroni/config.yml /etc/patroni/env.conf /dev/null
# Debian's unit reads this file. Earlier releases of Primacy read only the other one, which therefore has precedence.
sed -i '/^EnvironmentFile=/i EnvironmentFile=-/etc/patroni_env.conf' "$directory/patroni.service"
agent patroni@.service patroni /etc/patroni/%i.yml /etc/patroni/env.conf /dev/null
for unit in primacy-witness.service primacy-router.service primacy-console.service primacy-backup.{service,timer}; do
    sed -e "s|/usr/bin/|$bin/|" -e '/@HARDENING@/{r unprivileged.conf' -e 'd}' "$unit" > "$directory/$unit"
done
chmod 644 "$directory"/*.{service,timer}
