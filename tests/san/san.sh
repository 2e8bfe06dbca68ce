#!/bin/bash
# Runs a SAN in a guest that boots in two seconds: kernel target (LIO), kernel initiators, multipath. See README.md.
#
#   san.sh setup                                        unpack packages into $SAN (without installing them) and build helpers
#   san.sh run [-n HOSTS] [-s SIZE] [-m MEM] SCRIPT     run SCRIPT in the guest; returns its output and exit status
# Variables SAN_... are also set in the guest. After SAN_limit seconds the guest lists what its programs wait for, and ends with status 124.
set -euo pipefail
LAB=$(cd "$(dirname "$0")" && pwd) SAN=${SAN:-/tmp/san}
PACKAGES="user-mode-linux kmod libkmod2 sg3-utils libsgutils2-1.46-2 open-iscsi libopeniscsiusr libisns0 multipath-tools kpartx liburcu8 dmsetup
    libdevmapper1.02.1 iproute2 udev libudev1 libsystemd-shared libsystemd0 fio
    tgt libaio1 libibverbs1 librdmacm1 libnl-3-200 libnl-route-3-200
    nfs-kernel-server nfs-common libtirpc3 libtirpc-common libwrap0 libnsl2"

setup() {
    rm -rf "$SAN/deb" "$SAN/pkg" "$SAN/x"; mkdir -p "$SAN/deb" "$SAN/x" "$SAN/bin"
    # shellcheck disable=SC2086
    (cd "$SAN/deb" && { apt-get -qq download $PACKAGES 2>/dev/null || { apt-get -qq update && apt-get -qq download $PACKAGES; }; })
    for deb in "$SAN"/deb/*.deb; do dpkg -x "$deb" "$SAN/x"; done
    # Debian 12 has /bin -> usr/bin. A directory /bin in an upper layer would hide the one of the host.
    for d in bin sbin lib; do [ ! -d "$SAN/x/$d" ] || { cp -a "$SAN/x/$d/." "$SAN/x/usr/$d/"; rm -rf "${SAN:?}/x/$d"; }; done
    mv "$SAN/x" "$SAN/pkg"
    gcc -O2 -Wall -shared -fPIC -o "$SAN/bin/xstate.so" "$LAB/xstate.c"
    gcc -O2 -Wall -o "$SAN/bin/pr" "$LAB/pr.c"
    gcc -O2 -Wall -o "$SAN/bin/load" "$LAB/load.c"
    gcc -O2 -Wall -o "$SAN/bin/compare" "$LAB/compare.c"
    gcc -O2 -Wall -o "$SAN/bin/hammer" "$LAB/hammer.c"
    rm -rf "$SAN/newer"
}

# prioritize PID: the guest's timeouts run in real time, so it must get its CPU on a busy host.
prioritize() {
    local session
    while read -r _ _ _ _ _ session _ <"/proc/$1/stat" && [ "$session" != "$1" ]; do sleep 0.01; done
    renice -n -10 -g "$1" || return
    # With autogroups (sched(7)), only this value counts between sessions.
    [ ! -e "/proc/$1/autogroup" ] || echo -10 >"/proc/$1/autogroup"
} &>/dev/null

run() {
    local hosts=2 size=4G mem=3072M out o words=()
    while getopts n:s:m: o; do
        case $o in n) hosts=$OPTARG ;; s) size=$OPTARG ;; m) mem=$OPTARG ;; *) exit 2 ;; esac
    done
    shift $((OPTIND - 1)); OPTIND=1
    [ -d "$SAN/pkg" ] || setup
    out=$(mktemp -d "$SAN/out.XXXXXX")
    # The kernel of the guest and its programs take turns, so on one processor they do twice as much. Guests are spread over the processors.
    local cpus cpu pin=()
    cpus=$(nproc)
    for ((cpu = 0; cpu < 8 * cpus; cpu++)); do exec 8>"$SAN/cpu$cpu"; ! flock -n 8 || break; done
    cpu=$((cpu % cpus))
    ! taskset -c "$cpu" true 2>/dev/null || pin=(taskset -c "$cpu")
    for o in "${!SAN_@}"; do words+=("san.${o#SAN_}=${!o}"); done
    local kernel=$SAN/pkg/usr/bin/linux.uml
    if grep -q '^# Needs the newer kernel' "$1"; then
        [ -d "$SAN/newer" ] || SAN=$SAN "$LAB/newer-kernel.sh" >&2
        kernel=$SAN/newer/usr/bin/linux.uml
    fi
    # With TMPDIR, the guest would keep its memory there instead of in /dev/shm.
    export -n TMPDIR
    # SIGALRM is ignored from the fork until the kernel of the guest handles it.
    trap '' ALRM
    (export LD_PRELOAD=$SAN/bin/xstate.so; exec "${pin[@]}" setsid "$kernel" mem="$mem" root=none rootfstype=hostfs rootflags=/ ro quiet loglevel=1 \
        init="$LAB/guest/init" con=null con0=null,fd:1 uml_dir="${TMPDIR:-/tmp}" umid="san$$" \
        "san.lab=$LAB" "san.pkg=$SAN/pkg" "san.bin=$SAN/bin" "san.out=$out" "san.hosts=$hosts" "san.size=$size" \
        "${words[@]}" "san.script=$(realpath "$1")" </dev/null >"$out/console" 2>&1 8>&-) &
    pid=$!
    trap - ALRM
    # The processes of the guest are children of its kernel, in one process group.
    trap 'kill -KILL -- -$pid 2>/dev/null || :' EXIT
    trap 'exit 124' TERM INT
    touch "$out/console" "$out/alive"; tail -n +1 -f --pid=$pid -s 0.1 "$out/console" 8>&- &
    prioritize $pid || echo "san: cannot raise the priority of the guest, so its checks may time out on a busy host" >&2
    # UML 6.1 sometimes loses its one-shot timer. A SIGALRM makes it read the clock again.
    mkfifo "$out/never"; exec 9<>"$out/never"
    local alive=boots seen=$SECONDS now state
    # bash 5.2 can block SIGCHLD for ever in a timed read. Then it does not notice the end of the guest, which stays a zombie.
    while read -r _ _ state _ 2>/dev/null <"/proc/$pid/stat" && [ "$state" != Z ]; do
        kill -ALRM $pid 2>/dev/null || :
        read -rt 0.05 -u 9 || :
        [ $SECONDS -gt $((seen + 60)) ] || continue
        # The guest counts its seconds in this file.
        read -r now <"$out/alive" || :
        if [ "$now" = "$alive" ]; then echo "san: the kernel of the guest hangs" >&2; kill -KILL -- -$pid; fi
        alive=$now seen=$SECONDS
    done
    wait $pid || :; wait
    echo "san: output, kernel log and exit status are in $out" >&2
    return "$(cat "$out/rc" 2>/dev/null || echo 125)"
}

case ${1:-} in
setup) setup ;;
run) shift; run "$@" ;;
*) sed -n '2,/^set/s/^# \{0,1\}//p' "$0"; exit 2 ;;
esac
