#!/bin/bash
# `luna freeze` while guests write with FUSE bypass: the LUN does not change, reads continue, and the bypass returns after the thaw.
#   san.sh run -n 2 -s 256M cases/freeze.sh
# shellcheck disable=SC1091,SC2034,SC2317
. check
. disks
BLOCKS=2048
lunas
for image in writes reads idle; do dd if=/dev/zero of=/mnt/h1/$image bs=1M count=8 oflag=direct status=none; done
WRITES=$(luna attach --lock none --bypass-writes /mnt/h2/writes)
READS=$(luna attach --lock none /mnt/h1/reads)
IDLE=$(luna attach --lock none --bypass-writes /mnt/h2/idle)
for device in "$WRITES" "$READS" "$IDLE"; do is "$device has FUSE bypass" "\[0\]" direct "$device"; done

# Bytes 160 to 167 of the superblock are the first block after the cluster area. /dev/shm/lun is the storage behind the target.
FIRST=$(od -An -tu8 -j160 -N8 /dev/shm/lun)
checksum() { sync /dev/loop0; dd if=/dev/shm/lun bs=1M iflag=skip_bytes skip=$((FIRST * 4096)) status=none | cksum; }
# The command of the freeze. A write to an image that no guest uses must wait, even though its blocks are allocated.
while_frozen() {
    local before
    before=$(checksum)
    grep -c -z only-in-the-page-cache /dev/shm/lun
    dd if="$IDLE" of=/dev/null bs=4096 count=300 iflag=direct status=none && echo "reads continue"
    dd if=/dev/urandom of="$IDLE" bs=4096 count=1 seek=9 oflag=direct conv=notrunc status=none >/dev/null 2>&1 &
    sleep 3
    [ "$(checksum)" = "$before" ] && echo unchanged
}
export -f checksum while_frozen
export FIRST IDLE

hammer run "$WRITES" /run/writes $BLOCKS 8 30 20 >/run/guest1 2>&1 & first=$!
hammer run "$READS" /run/reads $BLOCKS 8 30 20 >/run/guest2 2>&1 & second=$!
sleep 2
is "the guest's writes bypass the daemon" "\[0\]" soon has_shortcut "$WRITES"
# While the device stays open, the kernel keeps a buffered write in its page cache.
exec 3<>"$IDLE"
echo only-in-the-page-cache >&3
is "the buffered write is not on the LUN" "^0 " grep -c -z only-in-the-page-cache /dev/shm/lun
is "the frozen LUN has it, and does not change" "^1.reads continue.unchanged \[0\]" luna freeze /mnt/h1 --timeout 50s -- bash -c while_frozen
exec 3>&-
is "FUSE bypass returns" "\[0\]" direct "$WRITES"
is "the idle image has FUSE bypass again" "\[0\]" direct "$IDLE"
is "a command that writes with FUSE bypass ends at the time limit" "time limit.*\[124\]" \
    luna freeze /mnt/h2 --timeout 4s -- dd if=/dev/zero of="$IDLE" bs=4096 count=1 oflag=direct conv=notrunc status=none
wait $first; is "the first guest had no error" "\[0\]" test $? = 0
wait $second; is "the second guest had no error" "\[0\]" test $? = 0
is "the image has all writes" "\[0\]" hammer check /mnt/h1/writes /run/writes $BLOCKS
is "nobody was evicted" "^0 " grep -c evicted <(luna events /mnt/h1)
finish
