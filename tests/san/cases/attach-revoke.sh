#!/bin/bash
# Nothing on the host can keep a direct mapping from being revoked, no step stops a guest for long, and an image at rest costs nothing.
#   san.sh run -n 2 -s 2G cases/attach-revoke.sh
# shellcheck disable=SC1091,SC2016,SC2034,SC2317
. check
. disks
F=/mnt/h1/disk G=/mnt/h2/disk
lunas
daemon=$(pgrep -f 'mount --daemon /dev/san/h1 ')
head -c 2M /dev/urandom >$F; touch -d 2020-01-01 $F; D=$(luna attach --lock none --bypass-writes $F); loop=$(loop_of $F)
is "an image without holes has FUSE bypass" "\[0\]" direct "$D"
is "  and a new modification time before its first write" "^20(2[1-9]|[3-9])" stat -c %y $G
is "  its loop device stays claimed" "busy" perl -MFcntl -e 'sysopen F, shift, O_RDONLY | O_EXCL or die $!' "/dev/${loop##*/}"
packed=$(dmsetup ls | grep -o '^luna-.*-lun')
is "  the table for the revocation is already loaded" "LIVE & INACTIVE" dmsetup info "$packed"

watcher=$(grep -l '^luna-disks$' /proc/"$daemon"/task/*/comm | cut -d/ -f5)
wakeups() { awk '/^voluntary/ { print $2 }' "/proc/$watcher/status"; }
is_at_rest() { local before; before=$(wakeups); sleep 3; echo "$(($(wakeups) - before)) in 3 s"; (($(wakeups) - before <= 4)); }
rests() { is_at_rest || is_at_rest || is_at_rest; }
is "at rest, it wakes the daemon once a second" "\[0\]" shown rests

dmsetup clear "$packed"
is "another host takes a snapshot, even though that table was cleared" "\[0\]" timeout 60 luna snapshot $G --name s
cp $G /run/before; put "$D" new
is "  which later writes do not change" "\[0\]" cmp $G@s /run/before
rm $G@s
direct "$D"; dmsetup resume "$(dmsetup ls | grep -o '^luna-.*-lun')"
while [ ! -e /run/stop ] && dd if="$D" of=/dev/null bs=4096 iflag=direct status=none; do :; done & reader=$!
is "a snapshot under load, even though that table was activated by hand" "\[0\]" timeout 60 luna snapshot $F --name s
# Killing the loop would leave its dd running, with the device open.
touch /run/stop; wait $reader; rm $F@s

# Changing a limit of the loop device waits for its I/O, and holds a lock that loading a table over it needs (Linux 6.12.35 and later).
truncate -s 64M $F; luna attach --lock none $F >/dev/null; loop=$(loop_of $F)
for n in 1 2; do
    direct "$D" || failed=1
    while echo 256 >"$loop/queue/max_sectors_kb"; do :; done & tuner=$!
    is "a write that needs a revocation completes while the loop device is being tuned" "\[0\]" \
        timeout 60 dd if=/dev/urandom of="$D" bs=512 seek=$((n * 16384)) count=1 oflag=direct status=none
    kill $tuner; wait $tuner 2>/dev/null
done

# A step that only gains speed must give up if I/O in flight is stuck. Here the stuck I/O is a write to a suspended device below the guest's. Reads
# of blocks that are shared with a snapshot take another way.
luna snapshot $F --name s >/dev/null; is "FUSE bypass for shared blocks" "\[0\]" direct "$D"
stick_write "$D"
# Many allocating writes make the daemon reroute the guest's flushes.
for n in {1..40}; do printf '%4096s' x; done | dd of=$F bs=4096 seek=8192 iflag=fullblock oflag=direct conv=notrunc status=none
sleep 1
is "  the guest keeps reading beside a stuck write" "\[0\]" timeout 60 dd if="$D" of=/dev/null bs=4096 skip=16 count=50 iflag=direct status=none
is "  which is still waiting" "\[0\]" kill -0 "${stuck:?}"
dmsetup resume "${writes:?}"; wait "$stuck"
is "  and completes later" "^stuck" get $G
finish
