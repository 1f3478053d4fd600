#!/bin/bash
# Runs a command of test-patroni.py as the user postgres, in the current directory and in namespaces of its own.
#
#     DCS=STORE scripts/patroni-feature.sh COMMAND...
#
# The suite uses fixed ports, and suspends the newest ZooKeeper that pgrep finds. In the namespaces, it reaches only its own servers.
# All processes end with this one.
set -euo pipefail

if (($$ != 1)); then
    exec unshare --net --ipc --pid --mount-proc --kill-child "$0" "$@"
fi
ip link set lo up
mount -t tmpfs tmpfs /dev/shm
as_postgres=(setpriv --reuid postgres --regid postgres --init-groups)

# The suite starts the other stores itself.
if [[ ${DCS:?which store?} == zookeeper || $DCS == exhibitor ]]; then
    "${as_postgres[@]}" java -Xmx128m -XX:+UseSerialGC -XX:TieredStopAtLevel=1 -XX:-UsePerfData -Dzookeeper.admin.enableServer=false \
        -cp /usr/share/java/zookeeper.jar:/usr/share/java/slf4j-simple.jar \
        org.apache.zookeeper.server.ZooKeeperServerMain 2181 tmp/zookeeper 2000 > zookeeper.log 2>&1 &
    # The suite waits only five seconds for it.
    timeout 90 bash -c 'until : > /dev/tcp/127.0.0.1/2181; do sleep 0.2; done' 2> /dev/null
    # The suite runs `sudo kill`, but this ZooKeeper belongs to its own user.
    ln -s /usr/bin/env bin/sudo
fi

# No `exec`: process 1 must reap orphans, or a killed postmaster would seem to be alive.
"${as_postgres[@]}" "$@"
exit
