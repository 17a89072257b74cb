#!/bin/sh
# Runs the server as the image bitnami/etcd does, for its Helm chart (from version 8) and for Compose files.
#
# Like etcd's own image, this one has no ENTRYPOINT, so that `command: etcd --name=a` starts exactly that. Its Cmd is entrypoint.sh
# without arguments. It starts run.sh if ALLOW_NONE_AUTHENTICATION or a root password is set, because bitnami/etcd does not start
# without one of them. Otherwise it starts etcd, with the data in /var/lib/etcd.
#
# This script only translates variables. The server decides whether a member creates a cluster, joins one or waits.
#
# Besides the settings of etcd (ETCD_…) and files in /opt/bitnami/etcd/conf, these variables have their documented effect:
#
#   ALLOW_NONE_AUTHENTICATION=yes              serve without a password
#   ETCD_ROOT_PASSWORD, …_FILE                 create the user root and enable authentication, if it is disabled
#   ETCD_ON_K8S=yes                            a new pod joins the cluster if it runs, also after it was removed
#   ETCD_START_FROM_SNAPSHOT=yes               a new cluster begins with the snapshot ETCD_INIT_SNAPSHOT_FILENAME
#                                              in ETCD_INIT_SNAPSHOTS_DIR
#   ETCD_SNAPSHOTS_DIR, …_HISTORY_LIMIT        where snapshot.sh saves snapshots, and how many remain
#   ETCD_PREUPGRADE_START_DELAY                how many seconds preupgrade.sh waits
#   ETCD_EXTRA_AUTH_FLAGS                      more flags for etcdctl
#
# With ETCD_DISASTER_RECOVERY=yes, a cluster that lost its data does not restore the last snapshot by itself. It does not start empty
# either, but says how to restore. The chart's job `defrag` needs bash and is not supported.
set -eu

data=/bitnami/etcd/data
snapshots=${ETCD_SNAPSHOTS_DIR:-/snapshots}
password=${ETCD_ROOT_PASSWORD:-}
[ -z "${ETCD_ROOT_PASSWORD_FILE:-}" ] || password=$(cat "$ETCD_ROOT_PASSWORD_FILE")
advertised=${ETCD_ADVERTISE_CLIENT_URLS:-http${ETCD_CERT_FILE:+s}://127.0.0.1:2379}
advertised=${advertised%%,*}
listen=${ETCD_LISTEN_CLIENT_URLS:-http://0.0.0.0:2379}
# The address of this member inside its container.
local=$(echo "$listen" | sed 's/,.*//; s/0\.0\.0\.0/127.0.0.1/; s/\[::]/[::1]/')

fail() {
    echo "$0: $*" >&2
    exit 1
}

is_yes() {
    case $1 in
    1 | [Yy][Ee][Ss] | [Tt][Rr][Uu][Ee]) ;;
    *) return 1 ;;
    esac
}

# Calls etcdctl, or the tool in $tool, for the endpoints $1.
ctl() (
    export ETCDCTL_ENDPOINTS="$1" ETCDCTL_CACERT="${ETCD_TRUSTED_CA_FILE:-}"
    export ETCDCTL_CERT="${ETCD_CERT_FILE:-}" ETCDCTL_KEY="${ETCD_KEY_FILE:-}"
    [ -z "$password" ] || export ETCDCTL_USER="root:$password"
    # The certificate need not be valid for 127.0.0.1.
    [ "$1" != "$local" ] || export ETCDCTL_INSECURE_SKIP_TLS_VERIFY=true
    shift
    # With little CPU, checking the password takes seconds.
    # shellcheck disable=SC2046  # the variable has several flags
    exec "${tool:-etcdctl}" --dial-timeout=10s --command-timeout=10s $(echo "${ETCD_EXTRA_AUTH_FLAGS:-}" | tr ',;' '  ') "$@"
)

# Prints the client URLs of the members in ETCD_INITIAL_CLUSTER, without this one.
other_members() {
    echo "${ETCD_INITIAL_CLUSTER:-}" | tr ',' '\n' | grep -v "^${ETCD_NAME:-}=" |
        sed -E "s|.*://(.*):.*|${advertised%%:*}://\1:${advertised##*:}|" | xargs | tr ' ' ','
}

run() {
    [ -n "$password" ] || is_yes "${ALLOW_NONE_AUTHENTICATION:-}" ||
        fail "set ETCD_ROOT_PASSWORD, or ALLOW_NONE_AUTHENTICATION=yes to serve without a password"
    [ -d "$data" ] || mkdir -m 700 "$data"
    cd /opt/bitnami/etcd

    if is_yes "${ETCD_ON_K8S:-}"; then
        export ETCD_INITIAL_CLUSTER_STATE=auto
        # The chart has no variable with the UID of the pod, but the kubelet has it in the path of /etc/hosts.
        uid=$(sed -n 's|.*/pods/\([^/]*\)/etc-hosts .*|\1|p' /proc/self/mountinfo | head -n 1)
        export ETCD_POD_UID="${ETCD_POD_UID:-${uid:-${MY_POD_IP:-}}}"
    fi
    if is_yes "${ETCD_START_FROM_SNAPSHOT:-}"; then
        export ETCD_INITIAL_SNAPSHOT="${ETCD_INIT_SNAPSHOTS_DIR:-/init-snapshot}/${ETCD_INIT_SNAPSHOT_FILENAME:?}"
    elif is_yes "${ETCD_DISASTER_RECOVERY:-}"; then
        export ETCD_INITIAL_SNAPSHOT="$snapshots"
    fi

    # etcd ignores all other settings if there is a file.
    for file in etcd.yaml etcd.conf.yml; do
        [ -f "conf/$file" ] || continue
        [ -z "$password" ] || grep -q auth-root-password-file "conf/$file" ||
            fail "conf/$file needs the setting auth-root-password-file, because etcd ignores ETCD_ROOT_PASSWORD beside it"
        set -- "--config-file=/opt/bitnami/etcd/conf/$file" "$@"
    done
    export ETCD_DATA_DIR=$data ETCD_LISTEN_CLIENT_URLS="$listen"
    export ETCD_ADVERTISE_CLIENT_URLS="${ETCD_ADVERTISE_CLIENT_URLS:-$advertised}"
    # The server would warn of variables that it does not know.
    unset ETCD_ROOT_PASSWORD ETCD_ROOT_PASSWORD_FILE ETCD_ON_K8S ETCD_CLUSTER_DOMAIN ETCD_START_FROM_SNAPSHOT ETCD_DISASTER_RECOVERY \
        ETCD_INIT_SNAPSHOT_FILENAME ETCD_INIT_SNAPSHOTS_DIR ETCD_SNAPSHOTS_DIR ETCD_SNAPSHOT_HISTORY_LIMIT
    [ -n "$password" ] || exec etcd "$@"
    # The password is in no file that remains. A pipe would be empty when the server starts itself again.
    file=$(mktemp -p /dev/shm)
    printf %s "$password" >"$file"
    exec 3<"$file"
    rm "$file"
    exec etcd --auth-root-password-file=/dev/fd/3 "$@"
}

# Removes the members that the new version of the chart does not list.
preupgrade() {
    sleep "${ETCD_PREUPGRADE_START_DELAY:-0}"
    # Old charts list no members if there is only one.
    : "${ETCD_INITIAL_CLUSTER:=$MY_STS_NAME-0=http://$MY_STS_NAME-0.$ETCD_CLUSTER_DOMAIN:2380}"
    tool=actdctl ctl "$(other_members)" member prune "$ETCD_INITIAL_CLUSTER"
}

# Saves a snapshot of the first member that is healthy, and deletes old ones.
snapshot() {
    endpoints=$local
    if is_yes "${ETCD_ON_K8S:-}"; then
        endpoints=$(for i in 0 1 2 3 4 5 6; do
            echo "${advertised%%:*}://$MY_STS_NAME-$i.$ETCD_CLUSTER_DOMAIN:${advertised##*:}"
        done)
    fi
    for endpoint in $endpoints; do
        if ctl "$endpoint" endpoint health; then
            ctl "$endpoint" --command-timeout=1h snapshot save "$snapshots/db-$(date +%Y-%m-%d_%H-%M)"
            find "$snapshots" -name 'db-*' | sort -r | tail -n "+$((${ETCD_SNAPSHOT_HISTORY_LIMIT:-1} + 1))" | xargs -r rm
            return
        fi
    done
    fail "no member is healthy"
}

case ${0##*/} in
entrypoint.sh)
    [ $# = 0 ] || exec "$@"
    [ -n "$password${ALLOW_NONE_AUTHENTICATION:-}" ] || exec etcd
    run
    ;;
run.sh) run "$@" ;;
healthcheck.sh) ctl "$local" endpoint health ;;
prestop.sh) tool=actdctl ctl "$local" member leave ;;
preupgrade.sh) preupgrade ;;
snapshot.sh) snapshot ;;
esac
