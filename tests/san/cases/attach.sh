#!/bin/bash
# luna attach: the kernel serves a disk file as a block device. Other hosts change the file meanwhile; then the daemon is killed, and its
# kernel continues to write.
#   san.sh run -n 2 -s 8G cases/attach.sh
. check
. disks
F=/mnt/h1/disk.raw G=/mnt/h2/disk.raw
writer() { rm -f /run/state /run/errors; load write $D /run/state "${SAN_pause:-0}" 2>/run/errors & writer=$!; }
count() { od -An -tu8 -N8 /run/state | tr -d ' '; }
goes_on() { local was i; was=$(count); for ((i = 0; i < 50; i++)); do [ "$(count)" = "$was" ] || return 0; sleep 0.2; done; return 1; }
stop() { kill "$writer" 2>/dev/null; wait "$writer" 2>/dev/null; }
all_there() { [ ! -s /run/errors ] || { cat /run/errors; return 1; }; load check "$1" /run/state; }
has_old() { [[ $(get $G) = OLD!* ]]; }
lunas
truncate -s 5000 /mnt/h1/odd; is "a size that is no multiple of a sector is refused" "truncate -s %4096.*\[1\]" luna attach --lock none --bypass-writes /mnt/h1/odd
# other files have used the blocks before
put_random /mnt/h1/old 40M; sync; rm /mnt/h1/old; sleep 3
fallocate -l 32M $F
is "attach" "^/dev/mapper/luna-[0-9a-f]{8}-[0-9]+ +\[0\]" luna attach --lock none --bypass-writes $F
D=$(luna attach --lock none --bypass-writes $F)
is "blocks that were never written have zeroes" "\[0\]" cmp -n 33554432 $D /dev/zero
put $D by-device; is "what the device writes is in the file" "^by-device" get $G
put $G by-file; is "and the opposite" "^by-file" get $D
active() { local i; for ((i = 0; i < 50; i++)); do luna status /mnt/h1 | grep "attached.*active" && return; sleep 0.2; done; return 1; }
is "the status shows it" "disk.raw as $D .--bypass-writes., 32.0 MiB, active" active

is "the kernel takes over" "\[0\]" direct $D
writer; sleep 2
is "another host extends the file" "\[0\]" truncate -s 40M $G
is "allocates blocks" "\[0\]" fallocate -l 48M $G
is "writes parts of blocks" "\[0\]" bash -c "for i in 1 2 3 4 5; do printf part\$i | dd of=$G bs=5 count=1 oflag=seek_bytes seek=\$((6000000 + i * 4000)) conv=notrunc status=none || exit; done"
is "makes holes" "\[0\]" fallocate -p -o 8M -l 1M $G
is "and shortens the file" "\[0\]" truncate -s 32M $G
is "the writer goes on" "\[0\]" goes_on
is "both hosts have the disk attached" "^$D-2 .*\[0\]" luna attach --lock none --bypass-writes $G
is "  the writer still goes on" "\[0\]" goes_on
stop; E=$D-2
is "all acknowledged writes are there, without an error" "\[0\]" all_there $G
is "  also on the device of the other host" "\[0\]" all_there "$E"
is "the device has the parts" "^part3" dd if=$D bs=1 skip=6012000 count=5 status=none
is "and zeroes in the former holes" "\[0\]" cmp -n 1048576 -i 8388608:0 $D /dev/zero
put_random /mnt/h1/other 8M; sync /mnt/h1/other; cp /mnt/h1/other /run/other
is "zeroes" "\[0\]" blkdiscard -z -o 24M -l 8M $D
is "  concern no other file" "\[0\]" cmp /run/other /mnt/h1/other
truncate -s 64M $F; fallocate -l 64M $F
is "attach again: the device has the new size" "$D.*\[0\]" luna attach --lock none --bypass-writes $F
direct $D; was=$(stat -c %Y $F); sleep 2; put $D by-device; is "the disk of another host is detached" "\[0\]" luna detach $G
is "a write through the device" "\[0\]" luna detach $F; is "  sets the modification time" "\[0\]" test "$(stat -c %Y $F)" -gt "$was"
is "attach both again" "$D.*\[0\]" luna attach --lock none --bypass-writes $F; is "  in the same order" "$E.*\[0\]" luna attach --lock none --bypass-writes $G
is "  which is" "^67108864" blockdev --getsize64 $D

exec 7<"$E"; is "a mount whose disk is open is not unmounted" "$E, the device of disk.raw, is in use.*\[1\]" luna umount /mnt/h2
exec 7<&-; is "detach" "\[0\]" luna detach $G
is "the device is gone" "\[1\]" test -e "$E"
direct $D; dmsetup remove "$D"; is "a device that was removed by hand does not block its file" "\[0\]" timeout 20 truncate -s 65M $G
truncate -s 64M $G; sleep 1; is "attach again" "$D.*\[0\]" luna attach --lock none --bypass-writes $F
dmsetup suspend "$D"; sleep 1; is "a device that was suspended by hand continues" "\[0\]" timeout 20 head -c 4096 "$D"

# continues after errors, with the device open all the time
perl -MIO::Handle -e 'open F, "+<", shift or die; for ($n = 0;; $n++) { seek F, $n % 1024 * 4096, 0; syswrite F, "OLD!" x 1024; F->sync }' $D &
old=$!; is "the guest writes" "\[0\]" soon has_old
is "  past Luna" "\[0\]" direct $D
daemon=$(pgrep -f 'mount --daemon /dev/san/h1 ')
kill -9 "$(pgrep -f "guard $daemon ")" "$daemon"
is "the daemon is killed, and its guard: the other host takes the file over" "\[0\]" truncate -s 65M $G
tr '\0' N </dev/zero | head -c 4M >/run/new; is "and writes" "\[0\]" dd if=/run/new of=$G bs=1M oflag=direct conv=notrunc status=none
sleep 3; is "no old write arrives" "\[0\]" cmp -n 4194304 /run/new $G
umount -l /mnt/h1
is "the first host mounts again, while the old guest still writes" "\[0\]" timeout 60 luna mount /dev/san/h1 /mnt/h1 --name h1
sleep 3; is "no old write arrives" "\[0\]" cmp -n 4194304 /run/new $G
is "the old guest is still there" "\[0\]" kill -0 $old
truncate -s 64M $F; is "its image gets a new device with the same name" "$D.*\[0\]" luna attach --lock none --bypass-writes $F
sleep 3; is "no old write arrives" "\[0\]" cmp -n 4194304 /run/new $G
kill $old; wait $old 2>/dev/null; sleep 1
is "the dead device ends with its guest" "^0 " sh -c 'dmsetup ls | grep -c -- -dead'
is "the new one has the new data" "\[0\]" cmp -n 4194304 /run/new $D
direct $D; kill -9 "$(pgrep -f 'mount --daemon /dev/san/h1 ')"
is "only the daemon is killed: its guard ends the disk" "\[0\]" soon no_device
ln -sfn /dev/san/h1 /run/lun
umount -l /mnt/h1; is "it mounts again, through a link" "\[0\]" timeout 60 luna mount /run/lun /mnt/h1 --name h1
ln -sfn /dev/san/h2 /run/lun; is "the link leads to another device: attach" "$D.*\[0\]" luna attach --lock none --bypass-writes $F
direct $D; is "  uses the mounted one" "-lun: [0-9 ]+linear $(lsblk -dno MAJ:MIN /dev/san/h1 | tr -d ' ') " dmsetup table
busy() { local i; for ((i = 0; i < 5; i++)); do exec 7<$D; sleep 0.05; exec 7<&-; luna detach $F && luna attach --lock none --bypass-writes $F || return; done; }
is "detach right after a program has closed the disk, many times" "\[0\]" busy
exec 7<$D; sleep 0.3; is "umount(8) refuses while a program has the disk open" "busy.*\[32\]" umount /mnt/h1
exec 7<&-; sleep 0.3; is "  and else detaches it" "\[0\]" umount /mnt/h1
wait_gone() { while pgrep -f "mount --daemon /run/lun " >/dev/null; do sleep 0.1; done >/dev/null; }; timeout 20 bash -c "$(declare -f wait_gone); wait_gone"
is "it mounts again" "\[0\]" timeout 60 luna mount /dev/san/h1 /mnt/h1 --name h1
finish
