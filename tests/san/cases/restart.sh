#!/bin/bash
# The daemon is restarted under two attached images with FUSE bypass. Afterwards, it is still fenced like any other.
#   SAN_rounds=30 san.sh run -n 2 -s 2G cases/restart.sh
# With SAN_previous=PROGRAM, every other restart is a downgrade to that release.
# shellcheck disable=SC1091,SC2034,SC2317
. check
. disks
BLOCKS=1024
declare -A device
lunas
truncate -s 8M /mnt/h1/reads.raw /mnt/h1/writes.raw
device[reads]=$(luna attach --lock exclusive /mnt/h1/reads.raw)
device[writes]=$(luna attach --lock exclusive --bypass-writes /mnt/h1/writes.raw)
# A guest keeps its device open, and verifies what it has written.
guest() {
    exec 3<"${device[$1]}"
    while [ ! -e /run/stop ]; do
        hammer run "${device[$1]}" "/run/$1.state" $BLOCKS 4 3 20 || echo "guest failed"
    done >"/run/$1.log"
}
guests=()
for image in reads writes; do
    hammer run "${device[$image]}" "/run/$image.state" $BLOCKS 8 1 >/dev/null || failed=1
    is "$image bypass FUSE" "\[0\]" direct "${device[$image]}"
    guest $image &
    guests+=($!)
done
printf '#!/bin/sh\necho compatible\n' >/run/broken
chmod +x /run/broken
rolls_back() { luna restart /mnt/h1 --program /run/broken 2>&1 | grep "has resumed"; }
is "a rollback" "\[0\]" soon rolls_back
programs=("${SAN_previous:-${SAN_luna:?}}" "$SAN_luna")
for ((round = 0; round < ${SAN_rounds:-2} && !failed; round++)); do
    is "snapshot $round" "\[0\]" luna snapshot /mnt/h1/writes.raw --name "$round"
    is "  restart" "now runs.*\[0\]" shown soon luna restart /mnt/h1 --program "${programs[round % 2]}"
    for image in reads writes; do
        is "  $image bypass FUSE again" "\[0\]" direct "${device[$image]}"
    done
    is "  the other host cannot lock the image" "h1.*\[1\]" luna attach --lock exclusive /mnt/h2/writes.raw
done
touch /run/stop
wait "${guests[@]}"
for image in reads writes; do
    is "the guest of $image.raw has had no error" "^[^a-z]*\[1\]" grep -v " 0 wrong, 0 errors" "/run/$image.log"
    is "  the other host finds its data" "\[0\]" hammer flushed "/mnt/h2/$image.raw" "/run/$image.state" $BLOCKS
done
is "an inherited image is detached" "\[0\]" luna detach /mnt/h1/reads.raw
is "  which frees its lock" "\[0\]" luna attach --lock exclusive /mnt/h2/reads.raw
is "  detach" "\[0\]" luna detach /mnt/h2/reads.raw
pkill -KILL -f 'mount --daemon /dev/san/h1 '
is "a crash stops the inherited device" "\[0\]" soon no_device
# An overwrite would prove nothing, because any number of hosts may do that at the same time. The lock ends only after the fence.
is "the other host takes over" "\[0\]" soon luna attach --lock exclusive /mnt/h2/writes.raw
is "  by reservation" "h1 was fenced \(the LUN rejects its writes" luna events /mnt/h2
is "  and writes" "\[0\]" put /mnt/h2/writes.raw new
is "  detach" "\[0\]" luna detach /mnt/h2/writes.raw
umount -l /mnt/h1
is "the host mounts again" "\[0\]" timeout 60 luna mount /dev/san/h1 /mnt/h1 --name h1
finish
