#!/bin/bash
# A thin attached disk under a load that checks each read, while snapshots come and go and other files take their blocks. Then a
# limit and a full directory.
#   san.sh run -n 2 -s 8G cases/attach-thin.sh
#   SAN_rounds=50 SAN_depth=32 ...    longer
# shellcheck disable=SC1091,SC2016,SC2317
. check
. disks
F=/mnt/h1/thin.raw G=/mnt/h2/thin.raw BLOCKS=4096
lunas
put_random /mnt/h1/old 20M; sync /mnt/h1/old; rm /mnt/h1/old
truncate -s 16M $F
is "a sparse file is attached" "^/dev/mapper/luna-[^ ]+ \[0\]" luna attach --lock none --direct --bypass-writes $F
D=$(luna attach --show $F)
is "it has zeroes, and takes no space" "^0 .0.$" bash -c "cmp -n 16M $D /dev/zero && stat -c %b $F"
guest() { hammer run "$D" /run/state $BLOCKS "${SAN_depth:-8}" "$1" "$((${SAN_pause:-0} / 25))"; }
is "the guest fills a part" "\[0\]" guest 2
is "the kernel takes over" "\[0\]" direct "$D"
is "  and the status says so" "thin.raw as $D .--bypass-writes., 16.0 MiB, active, FUSE bypass" luna status /mnt/h1
for ((round = 0; round < ${SAN_rounds:-3}; round++)); do
    guest 5 >/run/guest & running=$!
    sleep 1
    is "a snapshot under load, from host $((round % 2 + 1))" "\[0\]" luna snapshot "/mnt/h$((round % 2 + 1))/thin.raw" --name "s$round"
    rm -f "$F@s$((round - 2))"; put_random "/mnt/h2/other$round" 2M; cp "/mnt/h2/other$round" "/run/other$round"
    wait $running; is "  the guest reads what it wrote" " 0 wrong, 0 errors" shown cat /run/guest
    cp /run/state /run/then
    is "a snapshot at rest" "\[0\]" luna snapshot $F --name rest
    is "  reads are direct again" "\[0\]" direct "$D"
    is "  also those of lent blocks" " switch " dmsetup table
    is "  first writes over them" "\[0\]" shown guest 2
    is "  leave the snapshot as it was" "\[0\]" hammer check "$G@rest" /run/then $BLOCKS
    rm "$F@rest"
done
is "another host finds all in the file" "\[0\]" hammer check $G /run/state $BLOCKS
is "other files are unharmed" "\[0\]" bash -c 'for f in /run/other*; do cmp "$f" "/mnt/h1/${f##*/}" || exit; done'
is "a rollback is refused while the device is open" "in use.*\[1\]" luna rollback --discard $F "$F@s$((round - 1))" 7<"$D"
rm "$F"@*

truncate -s 32M $F; is "the disk grows" "\[0\]" luna attach $F
is "  direct" "\[0\]" direct "$D"
guest 2 >/run/guest & running=$!
is "parts of blocks, which need the file alone" "\[0\]" dd if=/dev/urandom of="$D" bs=512 seek=40001 count=20 oflag=direct status=none
wait $running; is "  beside the guest" " 0 wrong, 0 errors" cat /run/guest
is "  are in the file" "\[0\]" bash -c "cmp <(dd if=$D bs=1M skip=19 count=1 iflag=direct status=none) <(dd if=$G bs=1M skip=19 count=1 iflag=direct status=none)"

luna limit $F --iops 50 >/dev/null
is "a limit ends the shortcut" "\[0\]" soon has_no_shortcut "$D"
get "$D" >/dev/null 2>&1; is "  and the status says so" "loop path: the image has a limit" luna status /mnt/h1
is "  and a hypervisor gets the file" "has a limit.*\[1\]" luna attach --lock none --direct $F
luna limit $F --iops none >/dev/null
dd if=/dev/zero of="$D" bs=1M count=32 oflag=direct status=none
is "without it, the kernel takes over again" "\[0\]" direct "$D"

head -c 1M /dev/urandom >/run/full; cp /run/full /mnt/h1/full; E=$(luna attach --lock none /mnt/h1/full)
is "a disk without holes" "\[0\]" direct "$E"
head -c 1M /dev/zero >/mnt/h1/huge; truncate -s 1T /mnt/h1/huge; H=$(luna attach --lock none /mnt/h1/huge)
luna snapshot /mnt/h1/full --name s >/dev/null
is "  keeps its file when another one is attached" "\[0\]" bash -c "dd if=$E bs=1M iflag=direct status=none | cmp - /run/full"
is "a disk that is larger than the LUN" "\[0\]" direct "$H"

mkdir /mnt/h1/small; luna quota /mnt/h1/small --size 8M >/dev/null; truncate -s 64M /mnt/h1/small/d; E=$(luna attach --lock none /mnt/h1/small/d)
is "no space is the error of a full disk" "No space left" dd if=/dev/urandom of="$E" bs=1M count=32 oflag=direct
is "  and what is there can be overwritten" "\[0\]" put "$E" again
rm /mnt/h1/small/d; is "the device of a removed file is detached" "\[0\]" soon test ! -e "$E"
finish
