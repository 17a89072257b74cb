# shellcheck shell=bash
# What a reader of the README's tour does besides typing its commands. `readme.rs` puts these after this file.
set -e -o pipefail
exec 2>&1
ip link set lo up
mkdir tmp
export PATH=$PWD:$PATH TMPDIR=$PWD/tmp

eventually() {
    local deadline=$((SECONDS + 100))
    until eval "$1" &>/dev/null; do
        ((SECONDS < deadline)) || { echo "timeout: $1" && exit 1; }
        sleep 0.2
    done
}

start_demo() {
    rm -f demo.log
    actd demo "$@" &>demo.log &
    demo=$!
    eventually 'grep "The dashboard" demo.log'
}

printed_pid() {
    awk -v name="$1" '$1 == name && $3 == "pid" { print $4 }' demo.log
}

listeners() {
    ss --no-header --listening --tcp --numeric
}

# The programs are built already.
cargo() {
    [[ $* == "build" ]] && return
    if [[ $* == "run -- demo --noisy" ]]; then
        builtin kill -INT $demo
        wait $demo
        cat demo.log
    else
        [[ $* == "run -- demo" ]]
    fi
    start_demo "${@:4}"
}

# The reader waits for the report with the new leader.
kill() {
    builtin kill "$@"
    eventually 'grep "^leader m[12]" demo.log'
}

# After the long pause, the reader sees that the killed member is back.
sleep() {
    command sleep "$1"
    [[ $1 != 25 ]] || eventually 'grep "is running again" demo.log && actdctl endpoint health --cluster'
}

actdctl() {
    case $* in
    # It needs a terminal.
    top) command actdctl actors ;;
    # These exit codes say that it has found problems.
    doctor*) command actdctl "$@" || (($? <= 2)) ;;
    *) command actdctl "$@" ;;
    esac
}
