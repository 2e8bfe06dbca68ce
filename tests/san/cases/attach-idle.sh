#!/bin/bash
# An attachment that no process has open blocks neither a rollback nor a deletion on another host. An open device stays. When the daemon dies,
# stop-vms kills the VM on its device, and no other.
#   san.sh run -n 2 -s 8G cases/attach-idle.sh
# shellcheck disable=SC1091,SC2034,SC2317
. check
. disks
F=/mnt/h1/vm.raw G=/mnt/h2/vm.raw
is_gone() { [ ! -e "$1" ]; }
# Other hosts learn of freed space only after up to 20 s.
has_free() { [ "$(stat -f -c %f /mnt/h1)" -ge "$1" ]; }
has_exited() { ! grep -qs '^State:.[^Z]' "/proc/$1/status"; }
ln -s "$(command -v luna)" /run/stop-vms
lunas -o on_evict=/run/stop-vms
truncate -s 32M $F; put $F old; luna snapshot $F --name s >/dev/null; put $F new

# 'qm showcmd' attaches the image on h1; then the VM moves to h2 offline, and starts there.
D=$(luna attach --lock none $F) E=$(luna attach --lock none $G)
exec 7<"$D" 8<"$E"
is "a dry run names the host with an open device" "in use on h1:.*\[1\]" luna rollback --dry-run $G s
exec 8<&-
is "so does a rollback" "in use on h1:.*\[1\]" luna rollback $G s
is "  the open device still works" "^new" get "$D"
E=$(luna attach --lock none $G); exec 7<&- 8<"$E"
is "a dry run passes while the VM runs on this host" "no other host.*on this host.*\[0\]" luna rollback --dry-run $G s
is "  and has dropped only the idle device" "\[0\]" test ! -e "$D" -a -e "$E"
exec 8<&-; D=$(luna attach --lock exclusive $F)
is "a VM that is just starting keeps its device" "in use on h1:.*\[1\]" luna rollback --dry-run $G s
is "  and a refused lock names its host" "in use on h1,.*\[1\]" luna attach --lock exclusive $G
luna detach $F; D=$(luna attach --lock none $F)
is "a rollback drops the idle devices of both hosts" "\[0\]" luna rollback $G s
is "  and has restored the content" "^old" get $F
is "  no device is left" "\[0\]" soon no_device

# The image has overwritten what its snapshot owns, so the host that has it open must free these blocks.
dd if=/dev/urandom of=$F bs=1M count=8 oflag=direct conv=notrunc status=none; luna snapshot $F --name t >/dev/null
dd if=/dev/urandom of=$F bs=1M count=8 oflag=direct conv=notrunc status=none; sync $F
D=$(luna attach --lock none $F); sleep 2; free=$(stat -f -c %f /mnt/h1); rm $G@t
is "a deleted snapshot of an idle image returns its space" "\[0\]" soon has_free $((free + 1900))
is "  and the image stays attached" "\[0\]" test -e "$D"
free=$(stat -f -c %f /mnt/h1); rm $G@s $G
is "a deleted image is detached on the other host" "\[0\]" soon is_gone "$D"
is "  and its space returns" "\[0\]" soon has_free $((free + 1900))

for name in open local linked; do truncate -s 32M /mnt/h1/$name; done
D=$(luna attach --lock none /mnt/h1/open) E=$(luna attach --lock none /mnt/h1/local) L=$(luna attach --lock none /mnt/h1/linked)
put "$D" kept; exec 7<"$D"
touch /mnt/h2/new; mv /mnt/h2/new /mnt/h2/open; ln /mnt/h2/linked /mnt/h2/link; rm /mnt/h2/linked /mnt/h1/local
is "a deleted image is detached on the same host" "\[0\]" soon is_gone "$E"
sleep 2; is "the open device of a replaced image stays" "^kept" get "$D"
exec 7<&-; is "  until it is closed" "\[0\]" soon is_gone "$D"
is "an image that still has a name stays attached" "\[0\]" test -e "$L"
truncate -s 1M /run/source.raw; truncate -s 32M $F; D=$(luna attach --lock none $F); sleep 3
is "an import replaces an image that is attached but idle" "\[0\]" luna import --force /run/source.raw $G

cp /bin/sleep /run/qemu-system-sleep
/run/qemu-system-sleep 600 <"$L" & affected=$!
E=$(luna attach --lock none /mnt/h2/link); /run/qemu-system-sleep 600 <"$E" & other=$!
sleep 1; kill -9 "$(pgrep -f 'mount --daemon /dev/san/h1 ')"
is "the daemon dies: the VM on its device is killed" "\[0\]" soon has_exited $affected
is "  the VM of the other mount is not" "\[1\]" has_exited $other
kill $other; umount -l /mnt/h1
is "the host mounts again" "\[0\]" soon luna mount /dev/san/h1 /mnt/h1 --name h1
finish
