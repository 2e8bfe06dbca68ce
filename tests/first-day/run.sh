#!/bin/bash
# Takes two complete Debian hosts through docs/first-cluster.md, and then through a restore, a migration, a crash, reboots and a power cut.
#
#   tests/first-day/run.sh containers|emulated [--hold]
#
# "containers" share this kernel, and use an NBD LUN. "emulated" hosts have their own kernels, with udev, iSCSI, multipath and AppArmor.
# With --hold, the hosts keep running after a failure. LUNA_BIN names the binary for the package.
#
# Invariant: all processes, mounts, networks and disks of the hosts exist only in namespaces, which end with this script.
set -euo pipefail
cd "$(dirname "$0")/../.."
if [[ ! $* =~ ^(containers|emulated)( --hold)?$ ]]; then
    echo "usage: tests/first-day/run.sh containers|emulated [--hold]" >&2
    exit 2
fi
if [ "$(id -u)" != 0 ] || ! command -v mmdebstrap >/dev/null; then
    echo "first-day: this needs root and mmdebstrap; run 'tests/setup.sh test-all' as root" >&2
    exit 1
fi
LUNA_BIN=$(realpath -e "${LUNA_BIN:-target/debug/luna}")
export LUNA_BIN
cache=$PWD/target/first-day
tests/first-day/root.sh "$cache"
[ "$1" = containers ] || tests/first-day/emulated-root.sh "$cache"

remove_cgroup() { find "$1" -depth -type d -delete 2>/dev/null; }

# Cgroups belong to no namespace, so a run that got SIGKILL leaves empty ones. Each run locks its own, and removes those without a lock.
cgroups=$(findmnt --first-only --noheadings --types cgroup2 --output TARGET)
exec 8<"$cgroups"
flock 8
for cgroup in "$cgroups"/luna-first-day-*/; do
    [ ! -d "$cgroup" ] || ! flock --nonblock "$cgroup" true || remove_cgroup "$cgroup" || true
done
cgroup=$(mktemp -d "$cgroups/luna-first-day-XXXXXX")
exec 9<"$cgroup"
flock 9
exec 8<&-

clean_up() {
    trap '' HUP INT TERM
    kill "$day" 2>/dev/null || true
    wait
    for _ in {1..100}; do
        if remove_cgroup "$cgroup"; then break; fi
        sleep 0.1
    done
}
setpriv --pdeathsig TERM tests/contain.sh unshare --net tests/first-day/day.sh "$1" "$cache" "$cgroup" "${2:-}" </dev/null 9<&- &
day=$!
trap clean_up EXIT
trap 'exit 143' HUP INT TERM
wait $day
