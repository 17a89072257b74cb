# shellcheck shell=bash
# The nodes: sets of namespaces with a kubelet and containerd, on a switch of their own. Node N is nN at 10.77.0.N.
# `run` sources this file. It is also process 1 of each node.

repository=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../..")
export LAB=${LAB:-$repository/target/nodes}
export PATH=$LAB/tools/bin:$LAB/debian/usr/bin:$PATH
programs=$(realpath "${ACTD_PROGRAMS:-$repository/target/release}")
kubernetes=1.34.3
# The address of the API servers. It belongs to one node at a time.
api=10.77.0.100
# Nodes end by themselves after this number of seconds.
lifetime=7200
controllers='cpu cpuacct cpuset memory devices freezer blkio pids systemd'

fail() { echo "FAILED: $*" >&2 && exit 1; }
say() { echo "$(date +%T) $*"; }

# Repeats a command until it succeeds: wait_for WHAT COMMAND...
wait_for() {
    local deadline=$((SECONDS + 240))
    until "${@:2}" &>"$LAB/last-attempt.log"; do
        ((SECONDS < deadline)) || fail "timeout: $1; $(tail -n 20 "$LAB/last-attempt.log")"
        sleep 1
    done
}

# Runs a command on a node: on N COMMAND...
on() {
    nsenter --target "$(cat "$LAB/n$1/pid")" --net --mount --pid --uts --ipc \
        env -i HOME=/root KUBECONFIG=/etc/kubernetes/admin.conf PATH="$PATH:$programs" "${@:2}"
}
kubectl() { on "${api_node:-1}" kubectl "$@"; }
helm() { on 1 helm "$@"; }
is_up() { [[ -f $LAB/n$1/pid && -d /proc/$(cat "$LAB/n$1/pid") ]]; }

download_tools() {
    [[ ! -d $LAB/tools ]] || return 0
    mkdir -p "$LAB/debian"
    (cd "$LAB/debian" && apt-get -qq download containerd containernetworking-plugins && for file in ./*.deb; do dpkg-deb -x "$file" .; done)
    micromamba create --yes --quiet --prefix "$LAB/tools" --channel conda-forge \
        kubernetes-{node,server,client}=$kubernetes kubernetes-helm coredns runc
}

image() { python3 "$repository/tests/nodes/image.py" "$LAB/images/$1.tar" "${@:2}"; }

make_images() {
    mkdir -p "$LAB/images"
    local name flavour
    if [[ ! -f $LAB/images/coredns.tar ]]; then
        image pause registry.k8s.io/pause:3.10.1 "$LAB/pause:/pause" --entrypoint=/pause
        for name in kube-{apiserver,controller-manager,scheduler,proxy}; do
            image "$name" "registry.k8s.io/$name:v$kubernetes" "$LAB/tools/bin/$name:/usr/local/bin/$name" "$(command -v nft):/usr/sbin/nft"
        done
        image coredns registry.k8s.io/coredns/coredns:v1.12.1 "$LAB/tools/bin/coredns:/coredns" --entrypoint=/coredns
    fi
    [[ -z ${ETCD_BIN:-} ]] || image etcd localhost/etcd:3.7.1-0 "$ETCD_BIN:/usr/local/bin/etcd"
    for flavour in '' -shell; do
        image "actd$flavour" "localhost/etcd:$tag$flavour" --base "$dist/actd-$ACTD_VERSION-image$flavour-amd64.tar" --libraries-of "$programs/actd"
        [[ -z ${OLDER_DIST:-} ]] || cp "$OLDER_DIST/actd-$OLDER_VERSION-image$flavour-amd64.tar" "$LAB/images/actd-older$flavour.tar"
    done
}

prepare() {
    export ACTD_VERSION ETCD_VERSION SOURCE_DATE_EPOCH=0
    ACTD_VERSION=$(sed -n 's/^version = "\(.*\)"/\1/p' "$repository/Cargo.toml")
    ETCD_VERSION=$(sed -n 's/^pub const ETCD_VERSION: &str = "\(.*\)";/\1/p' "$repository/src/kit/version.rs")
    tag=$ETCD_VERSION-actd$ACTD_VERSION dist=$(realpath -m "${ACTD_DIST:-$LAB/dist}")
    download_tools
    if [[ -z ${ACTD_DIST:-} ]]; then
        "$repository/.ci/packages/image" "$programs" amd64 "$dist"
        "$repository/.ci/packages/chart" "$dist"
    fi
    cc -static -Os -xc - -o "$LAB/pause" <<<'#include <signal.h>
        #include <unistd.h>
        int main() { signal(SIGTERM, _exit); signal(SIGCHLD, SIG_IGN); for (;;) pause(); }'
    go -C "$repository/tests/clients/go" build -buildvcs=false -o "$LAB/client" "$repository/tests/nodes/client.go"
    make_images
}

start_switch() {
    setsid unshare --net sh -c "ip link add switch type bridge && ip link set switch up && echo \$\$ >$LAB/switch.pid && exec sleep $lifetime" \
        &>/dev/null </dev/null &
    wait_for "the switch" test -s "$LAB/switch.pid"
    local name
    for name in $controllers; do
        echo "/sys/fs/cgroup/$name$(sed -En "s/^[0-9]+:(name=)?$name://p" /proc/self/cgroup)/actd-nodes"
    done >"$LAB/cgroups"
}

# Also starts a node again after `crash_node`.
start_node() {
    local dir=$LAB/n$1 group path file pid
    mkdir -p "$dir"/{lib,log}
    rm -f "$dir/pid" "$dir/connected"
    (
        while read -r group; do
            mkdir -p "$group/n$1"
            # A new cpuset has no cores and no memory.
            [[ $group != */cpuset/* ]] || for path in "$group" "$group/n$1"; do
                for file in cpuset.{cpus,mems}; do cat "$path/../$file" >"$path/$file"; done
            done
            echo $BASHPID >"$group/n$1/cgroup.procs"
        done <"$LAB/cgroups"
        exec setsid unshare --net --mount --pid --uts --ipc --cgroup --fork --kill-child --mount-proc bash "$repository/tests/nodes/lab.sh" "$1"
    ) &>"$dir/boot.log" </dev/null &
    disown
    wait_for "the first process of n$1" pgrep --parent $! --full lab.sh
    pid=$(pgrep --parent $!) && echo "$pid" >"$dir/pid"
    nsenter --target "$(cat "$LAB/switch.pid")" --net sh -c "ip link del n$1 2>/dev/null
        ip link add n$1 type veth peer name eth0 address 02:00:00:00:00:0$1 netns $pid && ip link set n$1 master switch up"
    touch "$dir/connected"
    wait_for "containerd on n$1" on "$1" ctr version
    [[ -f $dir/has-images ]] || load_images "$1" "$LAB"/images/*.tar
}

load_images() {
    local file
    for file in "${@:2}"; do on "$1" ctr --namespace=k8s.io images import "$file" >/dev/null; done
    touch "$LAB/n$1/has-images"
}

crash_node() {
    local pid
    pid=$(cat "$LAB/n$1/pid") && rm "$LAB/n$1/pid"
    kill -KILL "$pid"
    wait_for "the end of n$1" test ! -d "/proc/$pid"
}

stop_all() {
    local number group
    for number in 1 2 3; do ! is_up $number || crash_node $number; done
    [[ ! -f $LAB/switch.pid ]] || kill "$(cat "$LAB/switch.pid")" 2>/dev/null || :
    [[ ! -f $LAB/cgroups ]] || while read -r group; do
        [[ ! -d $group ]] || find "$group" -depth -type d -exec rmdir {} + || :
    done <"$LAB/cgroups"
    rm -f "$LAB"/{switch.pid,cgroups}
}

# Gives the address of the API servers to a node.
move_api_to() {
    local number
    for number in 1 2 3; do ! is_up $number || on $number sh -c "ip address del $api/32 dev eth0 2>/dev/null; ip neighbour flush all"; done
    on "$1" ip address add $api/32 dev eth0
    api_node=$1
}

token=abcdef.0123456789abcdef certificate_key=$(printf %064d 1)

kubeadm_init() {
    cat >"$LAB/init.yaml" <<END
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
bootstrapTokens: [{token: $token}]
certificateKey: "$certificate_key"
localAPIEndpoint: {advertiseAddress: 10.77.0.1}
nodeRegistration: {taints: [], imagePullPolicy: Never}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: v$kubernetes
controlPlaneEndpoint: $api:6443
networking: {podSubnet: 10.244.0.0/16}
etcd: {local: {imageRepository: localhost, imageTag: $tag}}
---
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: cgroupfs
failSwapOn: false
oomScoreAdj: 0
maxOpenFiles: $(ulimit -Hn)
imageGCHighThresholdPercent: 100
evictionHard: {nodefs.available: "0%", imagefs.available: "0%"}
---
apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
mode: nftables
oomScoreAdj: 0
conntrack: {maxPerCore: 0}  # any other value changes a limit of the whole machine
END
    move_api_to 1
    on 1 kubeadm init --config "$LAB/init.yaml" --upload-certs --ignore-preflight-errors=all &>"$LAB/n1/kubeadm.log" ||
        fail "kubeadm init: $(tail "$LAB/n1/kubeadm.log")"
    # The CoreDNS of conda-forge is too old for kubeadm's settings. Like those, these cache no names of the cluster.
    kubectl -n kube-system patch configmap coredns --patch \
        '{"data": {"Corefile": ".:53 {\n health\n ready\n kubernetes cluster.local in-addr.arpa ip6.arpa {\n pods insecure\n }\n}\n"}}' >/dev/null
    kubectl -n kube-system scale deployment coredns --replicas=1 >/dev/null
    kubectl -n kube-system delete pod --selector=k8s-app=kube-dns --wait=false >/dev/null
}

# kubeadm_join N [control-plane]
kubeadm_join() {
    cat >"$LAB/join.yaml" <<END
apiVersion: kubeadm.k8s.io/v1beta4
kind: JoinConfiguration
discovery: {bootstrapToken: {apiServerEndpoint: "$api:6443", token: $token, unsafeSkipCAVerification: true}}
nodeRegistration: {taints: [], imagePullPolicy: Never}
${2:+controlPlane: {certificateKey: '$certificate_key', localAPIEndpoint: {advertiseAddress: 10.77.0.$1\}\}}
END
    on "$1" kubeadm join --config "$LAB/join.yaml" --ignore-preflight-errors=all &>"$LAB/n$1/kubeadm.log" ||
        fail "kubeadm join on n$1: $(tail "$LAB/n$1/kubeadm.log")"
}

# Gives a node its own copy of a directory.
overlay() {
    local upper=$2/overlay${1//\//-}
    mkdir -p "$upper" "$upper.work"
    mount -t overlay overlay -o "lowerdir=$1,upperdir=$upper,workdir=$upper.work" "$1"
}

boot() {
    local dir=$LAB/n$1 name other
    until [[ -f $dir/connected ]]; do sleep 0.1; done
    for name in /etc /usr/lib /usr/local/share; do overlay $name "$dir"; done
    mount --bind "$dir/lib" /var/lib
    mount --bind "$dir/log" /var/log
    for name in /run /usr/libexec; do mount -t tmpfs tmpfs $name; done
    mount -t sysfs -o ro sysfs /sys 2>/dev/null || mount -t sysfs sysfs /sys
    mount -t tmpfs tmpfs /sys/fs/cgroup
    for name in $controllers; do
        mkdir "/sys/fs/cgroup/$name"
        mount -t cgroup -o "${name/systemd/none,name=systemd}" cgroup "/sys/fs/cgroup/$name"
    done
    # The kubelet would set these for the whole machine, so it gets copies.
    for name in vm/{overcommit_memory,panic_on_oom} kernel/{panic,panic_on_oops,keys/root_maxkeys,keys/root_maxbytes}; do
        cat "/proc/sys/$name" >"/run/${name//\//-}"
        mount --bind "/run/${name//\//-}" "/proc/sys/$name"
    done
    mount --make-rshared /

    hostname "n$1"
    rm -f /etc/{hosts,resolv.conf,machine-id}
    printf '127.0.0.1 localhost\n10.77.0.%s n%s\n' "$1" "$1" >/etc/hosts
    echo 'nameserver 10.77.0.254' >/etc/resolv.conf
    printf '%032d\n' "$1" >/etc/machine-id
    ip link set lo up
    ip address add "10.77.0.$1/24" dev eth0
    ip link set eth0 up
    ip route add default via 10.77.0.254
    for other in 1 2 3; do [[ $other == "$1" ]] || ip route add "10.244.$other.0/24" via "10.77.0.$other"; done
    echo 1 >/proc/sys/net/ipv4/ip_forward

    mkdir -p /etc/cni/net.d /etc/containerd
    cat >/etc/cni/net.d/10.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "ptp",
  "ipam": {"type": "host-local", "subnet": "10.244.$1.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
    cat >/etc/containerd/config.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "registry.k8s.io/pause:3.10.1"
restrict_oom_score_adj = true
disable_apparmor = true
disable_hugetlb_controller = true
cni.bin_dir = "$LAB/debian/usr/lib/cni"
END
    env -i PATH="$PATH" containerd &>>/var/log/containerd.log &
    # As systemd does it.
    while sleep 1; do
        [[ -f /var/lib/kubelet/config.yaml && -f /var/lib/kubelet/kubeadm-flags.env && ! -f /run/no-kubelet ]] || continue
        source /var/lib/kubelet/kubeadm-flags.env
        # shellcheck disable=SC2086  # the variable has several flags
        env -i PATH="$PATH" kubelet --bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf --kubeconfig=/etc/kubernetes/kubelet.conf \
            --config=/var/lib/kubelet/config.yaml $KUBELET_KUBEADM_ARGS &>>/var/log/kubelet.log || :
    done &
    sleep $lifetime
}

if [[ ${BASH_SOURCE[0]} == "$0" ]]; then
    set -euo pipefail
    boot "$1"
fi
