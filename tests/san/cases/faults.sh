#!/bin/bash
# Path and target failures under load. No program gets an error, no acknowledged write is lost, and all programs continue.
#   san.sh run -n 2 -s 16G cases/faults.sh                           short
#   SAN_times=5,20,60,300 san.sh run -n 2 -s 16G cases/faults.sh     long
#   SAN_pause=20 ...                 milliseconds between two writes, if other programs need the machine
#   SAN_features=0 san.sh run ...    without queue_if_no_path: the kernel returns errors when the last path has failed
#   SAN_attached=1 ...               the programs write to attached images, with kernel bypass
. check
. disks
writers=()
# disk HOST: what its program writes to
disk() {
    [ -n "${SAN_attached:-}" ] || { echo "/mnt/$1/disk-$1"; return; }
    [ -e "/mnt/$1/disk-$1" ] || head -c 8M /dev/zero >"/mnt/$1/disk-$1"
    luna attach --lock none --bypass-writes "/mnt/$1/disk-$1"
}
writer() {
    local path; path=$(disk "$1")
    [ -z "${SAN_attached:-}" ] || is "  $1 has kernel bypass" "\[0\]" soon direct "$path"
    load write "$path" "/run/state-$1" "${SAN_pause:-0}" 2>>"/run/errors-$1" & writers+=($!)
}
begin() { writers=(); for ((n = 1; n <= SAN_hosts; n++)); do writer h$n; done; sleep 1; }
count() { od -An -tu8 -N8 "/run/state-$1" | tr -d ' '; }
# Waits until every writer has made progress, at most 60 s.
go_on() {
    local h was i
    for ((n = 1; n <= SAN_hosts; n++)); do
        h=h$n was=$(count h$n)
        for ((i = 0; i < 300; i++)); do [ "$(count $h)" = "$was" ] || continue 2; sleep 0.2; done
        return 1
    done
}
stop() { kill "${writers[@]}" 2>/dev/null; wait "${writers[@]}" 2>/dev/null; }
all_there() {
    local n other
    for ((n = 1; n <= SAN_hosts; n++)); do
        other=h$((n % SAN_hosts + 1))
        load check "/mnt/$other/disk-h$n" "/run/state-h$n" || return 1
        [ ! -s "/run/errors-h$n" ] || { cat "/run/errors-h$n"; return 1; }
    done
}
# fault WHAT SECONDS: runs `$break`, waits, runs `$mend`, and checks the result
fault() {
    begin; eval "$break"; sleep "$2"; eval "$mend"
    is "$1 for $2 s: all writers continue" "\[0\]" go_on
    stop
    is "  all acknowledged writes are there, without an error" "\[0\]" all_there
    is "  all are members" "$SAN_hosts of [0-9]+ slots in use" luna status /mnt/h1
}
lunas; SAN_times=${SAN_times:-5,20}
for t in ${SAN_times//,/ }; do
    break="san cut h1 a" mend="san heal h1 a"; fault "one path of a host" "$t"
    # No other host waits for its locks, so it is not evicted.
    break="san cut h1 a; san cut h1 b" mend="san heal h1 a; san heal h1 b"; fault "both paths of a host" "$t"
    break="san cut all a; san cut all b" mend="san heal all a; san heal all b"; fault "all paths of all hosts" "$t"
    break="san target down" mend="san target up"; fault "the target stops" "$t"
done
break="san target restart" mend=:; fault "the target restarts" 2
for ((n = 1; n <= SAN_hosts; n++)); do is "umount h$n" "\[0\]" luna umount /mnt/h$n; done
is "fsck" "clean.*\[0\]" luna fsck -n /dev/san/h1
exit $failed
