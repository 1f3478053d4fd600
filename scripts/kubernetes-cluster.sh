#!/bin/bash
# Runs a complete Kubernetes cluster with one node, and builds an image of Primacy for it:
#
#     kubernetes-cluster.sh FOLDER EXECUTABLE &    prints "ready: ..." when pods can run
#     FOLDER/run kubectl get pods                  runs a command on the node, as the cluster's administrator
#
# EXECUTABLE is a build of `primacy`. The image is localhost/primacy:1, and also localhost/primacy:2 for rolling updates. It contains the
# host's PostgreSQL 15. No image is pulled. SIGTERM ends the cluster. A new run starts with an empty cluster and reuses the downloads.
#
# FOLDER/state has the log and the process id of each component. A component that ends starts again, unless FOLDER/state/NAME.hold exists.
# The cluster has six volumes that are not reused.
#
# Needs root, Debian 12 with postgresql-15, etcd-server, nftables and openssl, micromamba, and cgroup v1. The cluster has its own network,
# mount, process, host name, and cgroup namespaces. It has no route to the outside, and changes no setting of the host.
set -euo pipefail

version=1.34.3
node=10.244.0.1

fail() {
    echo "$0: $*" >&2
    exit 1
}

# wait_for SECONDS WHAT COMMAND...: repeats the command until it succeeds.
wait_for() {
    local end=$((SECONDS + $1)) what=$2
    shift 2
    until "$@" > /dev/null 2>&1; do
        ((SECONDS < end)) || fail "$what is not ready; see $state/*.log"
        sleep 1
    done
}

download() {
    if [[ ! -x $folder/kubernetes/bin/kubelet ]]; then
        micromamba create --quiet --yes --prefix "$folder/kubernetes" --override-channels --channel conda-forge \
            kubernetes-{server,node,client}="$version" >&2
    fi
    "$(dirname "$script")/conda.sh" coredns=1.8.4 "$folder/coredns" > /dev/null
    if [[ ! -x $folder/debian/usr/bin/containerd ]]; then
        # The packages are unpacked and not installed, so that no service starts on the host.
        mkdir -p "$folder/debian"
        (cd "$folder/debian" && apt-get -qq -o APT::Sandbox::User=root download containerd runc containernetworking-plugins busybox-static)
        for package in "$folder"/debian/*.deb; do
            dpkg-deb --extract "$package" "$folder/debian"
            rm "$package"
        done
    fi
}

# image ROOT TAGS CONFIG: packs a root file system into ROOT.tar, in the format of `docker save`.
image() {
    local root=$1 parts=$1.parts
    mkdir "$parts"
    tar -C "$root" -cf "$parts/layer.tar" .
    printf '{"architecture":"%s","os":"linux","config":%s,"rootfs":{"type":"layers","diff_ids":["sha256:%s"]}}' \
        "$(dpkg --print-architecture)" "$3" "$(sha256sum < "$parts/layer.tar" | cut -d ' ' -f 1)" > "$parts/config.json"
    printf '[{"Config":"config.json","RepoTags":%s,"Layers":["layer.tar"]}]' "$2" > "$parts/manifest.json"
    tar -C "$parts" -cf "$root.tar" manifest.json config.json layer.tar
    rm -rf "$root" "$parts"
}

build_images() {
    local root=$state/pause
    install -D "$folder/debian/bin/busybox" "$root/sh"
    ln -s sh "$root/sleep"
    # A waiting shell also reaps orphans, which pods with shareProcessNamespace need.
    image "$root" '["localhost/pause:1"]' '{"Entrypoint":["/sh","-c","while :; do /sleep 86400; done"]}'

    root=$state/primacy
    mkdir -p "$root"/{etc,tmp,run/postgresql,var/lib/postgresql,usr/{bin,lib,lib64}}
    ln -s usr/bin usr/lib usr/lib64 "$root"
    ln -s ../run "$root/var/run"
    install "$1" "$root/usr/bin/primacy"
    ln -s primacy "$root/usr/bin/patroni"
    ln -s primacy "$root/usr/bin/patronictl"
    install "$folder/debian/bin/busybox" "$root/usr/bin"
    for name in $("$root/usr/bin/busybox" --list); do
        [[ -e $root/usr/bin/$name ]] || ln -s busybox "$root/usr/bin/$name"
    done
    tar -C / -c --exclude bitcode --exclude 'llvmjit*' --exclude man usr/{lib,share}/postgresql/15 usr/share/zoneinfo usr/lib/locale/C.utf8 |
        tar -C "$root" -x
    { ldd "$1" /usr/lib/postgresql/15/bin/* /usr/lib/postgresql/15/lib/libpqwalreceiver.so 2> /dev/null || true; } |
        grep -v ':$' | grep -o '/[^ ]*' | sort -u | while read -r library; do
        install -D "$library" "$root$library"
    done
    printf 'root:x:0:0::/:/bin/sh\npostgres:x:100:102::/var/lib/postgresql:/bin/sh\n' > "$root/etc/passwd"
    printf 'root:x:0:\npostgres:x:102:\n' > "$root/etc/group"
    chown 100:102 "$root"/{run,var/lib}/postgresql
    chmod 1777 "$root/tmp"
    # The user, entry point, and command are those of packaging/Containerfile.
    image "$root" '["localhost/primacy:1","localhost/primacy:2"]' \
        '{"User":"100","Entrypoint":["patroni"],"Cmd":["/etc/patroni/config.yml"],"Env":["PATH=/usr/bin:/usr/lib/postgresql/15/bin"]}'
}

write_configuration() {
    openssl req -x509 -newkey rsa:2048 -nodes -days 365 -subj /CN=ca -keyout ca.key -out ca.crt 2> /dev/null
    # certificate NAME SUBJECT
    certificate() {
        openssl req -x509 -newkey rsa:2048 -nodes -days 365 -CA ca.crt -CAkey ca.key -subj "$2" -keyout "$1.key" -out "$1.crt" \
            -addext basicConstraints=CA:FALSE -addext "subjectAltName=IP:127.0.0.1,IP:$node,IP:10.96.0.1,DNS:kubernetes.default.svc" 2> /dev/null
    }
    certificate server /CN=server
    certificate admin /CN=admin/O=system:masters
    cat > kubeconfig << END
apiVersion: v1
kind: Config
current-context: test
contexts: [{name: test, context: {cluster: test, user: admin}}]
clusters: [{name: test, cluster: {server: "https://$node:6443", certificate-authority: $state/ca.crt}}]
users: [{name: admin, user: {client-certificate: $state/admin.crt, client-key: $state/admin.key}}]
END
    cat > audit.yaml << END
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules: [{level: Metadata, userGroups: [system:serviceaccounts]}]
END
    cat > containerd.toml << END
version = 2
root = "$state/containerd"
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:1"
# Without CAP_SYS_RESOURCE, no process can lower its oom_score_adj.
restrict_oom_score_adj = true
disable_apparmor = true
cni = {bin_dir = "$folder/debian/usr/lib/cni", conf_dir = "$state/cni"}
END
    mkdir cni
    cat > cni/pods.conflist << END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "pods", "isGateway": true, "hairpinMode": true,
    "ipam": {"type": "host-local", "subnet": "10.244.0.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
    cat > kubelet.yaml << END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {x509: {clientCAFile: $state/ca.crt}}
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
volumePluginDir: $state/plugins
resolvConf: ""
clusterDNS: [$node]
clusterDomain: cluster.local
oomScoreAdj: 0
maxOpenFiles: 0
failSwapOn: false
makeIPTablesUtilChains: false
evictionHard: {nodefs.available: 0%, imagefs.available: 0%}
imageGCHighThresholdPercent: 100
END
    cat > kube-proxy.yaml << END
apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
clientConnection: {kubeconfig: $state/kubeconfig}
mode: nftables
clusterCIDR: 10.244.0.0/24
oomScoreAdj: 0
# The size of the connection table is a setting of the host.
conntrack: {maxPerCore: 0, min: 0}
END
    cat > Corefile << END
. {
    kubernetes cluster.local {
        kubeconfig $state/kubeconfig test
    }
}
END
}

isolate() {
    mount --make-rshared /
    mount -t sysfs sysfs /sys
    mount -t tmpfs tmpfs /sys/fs/cgroup
    while IFS=: read -r _ controller _; do
        mkdir "/sys/fs/cgroup/${controller#name=}"
        mount -t cgroup -o "${controller/name=/none,name=}" cgroup "/sys/fs/cgroup/${controller#name=}"
    done < <(grep -v '^0:' /proc/self/cgroup)
    for path in /run /var/lib /var/log; do
        mount -t tmpfs tmpfs "$path"
    done
    # The kubelet writes these settings, which no namespace separates from the host. It gets plain files instead.
    for setting in vm/{overcommit_memory,panic_on_oom} kernel/{panic,panic_on_oops,keys/root_maxkeys,keys/root_maxbytes}; do
        cat "/proc/sys/$setting" > "/run/${setting##*/}"
        mount --bind "/run/${setting##*/}" "/proc/sys/$setting"
    done
    hostname node
    ip link set lo up
    ip link add pods address 02:00:00:00:00:01 type bridge
    ip address add "$node/24" dev pods
    ip link set pods up
    ip route add 10.96.0.0/24 dev pods
    sysctl -q net.ipv4.ip_forward=1 net.bridge.bridge-nf-call-iptables=1
}

# start PROGRAM ARGUMENT...: runs a program, and starts it again when it ends. A file PROGRAM.hold delays that.
start() {
    while :; do
        "$@" >> "$1.log" 2>&1 &
        echo $! > "$1.pid"
        wait $! 2> /dev/null || true
        sleep 1
        while [[ -e $1.hold ]]; do sleep 1; done
    done &
}

# Runs as process 1 of the new namespaces. When it ends, the kernel ends every other process.
run_node() {
    trap 'exit 0' TERM
    isolate
    start etcd --data-dir etcd --listen-client-urls http://127.0.0.1:2379 --advertise-client-urls http://127.0.0.1:2379
    start containerd --config containerd.toml
    start kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address $node --service-cluster-ip-range 10.96.0.0/24 \
        --tls-cert-file server.crt --tls-private-key-file server.key --client-ca-file ca.crt --authorization-mode RBAC \
        --kubelet-client-certificate admin.crt --kubelet-client-key admin.key --kubelet-preferred-address-types InternalIP \
        --service-account-issuer https://kubernetes.default.svc --service-account-key-file server.key \
        --service-account-signing-key-file server.key --service-account-extend-token-expiration=false \
        --audit-policy-file audit.yaml --audit-log-path audit.log
    wait_for 60 containerd ctr version
    for name in pause primacy; do
        ctr --namespace k8s.io images import "$name.tar" > /dev/null
        rm "$name.tar"
    done
    wait_for 180 "the API server" kubectl get --raw /readyz
    start kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --root-ca-file ca.crt \
        --service-account-private-key-file server.key --flex-volume-plugin-dir "$state/plugins"
    start kube-scheduler --kubeconfig kubeconfig --leader-elect=false
    start kubelet --kubeconfig kubeconfig --config kubelet.yaml --node-ip $node
    start kube-proxy --config kube-proxy.yaml
    start coredns -conf Corefile
    for number in 1 2 3 4 5 6; do
        mkdir -p "volumes/$number"
        cat << END
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: volume-$number}
spec:
  capacity: {storage: 10Gi}
  accessModes: [ReadWriteOnce]
  local: {path: $state/volumes/$number}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [node]}]}]}}
END
    done | kubectl apply -f - > /dev/null
    wait_for 180 "the node" kubectl wait --for condition=Ready node/node
    wait_for 60 "the controller manager" kubectl get serviceaccount default
    echo "ready: $folder/run kubectl get nodes"
    wait
}

# Creates cgroups below those of this script, so that the limits of the caller also apply to the cluster.
create_cgroups() {
    while IFS=: read -r _ controller path; do
        local parent=/sys/fs/cgroup/${controller#name=}${path%/}
        cgroups+=("$parent/primacy-kubernetes-$$")
        mkdir "${cgroups[-1]}"
        if [[ $controller == cpuset ]]; then
            cat "$parent/cpuset.cpus" > "${cgroups[-1]}/cpuset.cpus"
            cat "$parent/cpuset.mems" > "${cgroups[-1]}/cpuset.mems"
        fi
    done < <(grep -v '^0:' /proc/self/cgroup)
}

finish() {
    [[ ! $first ]] || kill "$first" 2> /dev/null || true
    wait
    for cgroup in "${cgroups[@]}"; do
        find "$cgroup" -depth -type d -delete
    done
    rm -f "$folder/run"
}

[[ $# == 2 ]] || fail "usage: $0 FOLDER EXECUTABLE"
mkdir -p "$1"
folder=$(realpath "$1")
state=$folder/state
export PATH=$folder/kubernetes/bin:$folder/coredns/bin:$folder/debian/usr/bin:$folder/debian/usr/sbin:$PATH
export KUBECONFIG=$state/kubeconfig KUBECACHEDIR=$state/cache
if [[ $$ == 1 && ${PRIMACY_ON_NODE:-} ]]; then
    run_node
fi

[[ $(id -u) == 0 ]] || fail "run it as root"
[[ -e /sys/fs/cgroup/memory/tasks ]] || fail "this script supports only cgroup v1"
script=$(realpath "$0")
executable=$(realpath "$2")
exec 9> "$folder/lock"
flock --nonblock 9 || fail "another run uses $folder"
download
rm -rf --one-file-system "$state"
mkdir "$state"
cd "$state"
build_images "$executable"
write_configuration

cgroups=() first=
trap finish EXIT
trap 'exit 0' INT TERM
create_cgroups
(
    for cgroup in "${cgroups[@]}"; do
        echo $BASHPID > "$cgroup/cgroup.procs"
    done
    PRIMACY_ON_NODE=1 exec unshare --net --mount --pid --uts --ipc --cgroup --kill-child --mount-proc "$script" "$folder" "$executable" 9>&-
) &
wait_for 10 "the node's first process" pgrep -P $!
first=$(pgrep -P $!)
cat > "$folder/run" << END
#!/bin/sh
exec nsenter --target $first --net --mount --pid --uts --wdns="\$PWD" env PATH="$PATH" KUBECONFIG="$KUBECONFIG" KUBECACHEDIR="$KUBECACHEDIR" "\$@"
END
chmod +x "$folder/run"
wait $!
