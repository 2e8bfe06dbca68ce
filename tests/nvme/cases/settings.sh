#!/bin/bash
# What only NVMe has: the settings of the controllers, a target that forgets its keys, a namespace that the kernel removes.
#   nvme.sh run -n 2 -s 1G cases/settings.sh
# shellcheck source=tests/san/guest/check
. check
# shellcheck source=tests/san/guest/disks
. disks
# set_paths HOST SETTING VALUE
set_paths() { local p; for p in a b; do echo "$3" >"/run/san/$1$p/$2"; done; }
# shellcheck disable=SC2317 # `is` calls it
findings() { luna doctor "$1" | grep -E '^(bad|warn) +(path|reconnect|attached|queue)'; }
# shellcheck disable=SC2119 # without options
lunas
is "doctor names the default policy" "^warn +path-policy: [^:]*: its iopolicy is numa.*\[0\]" findings /dev/san/h1
disk=$(readlink /dev/san/h1); echo round-robin >"/sys/block/${disk##*/}/device/iopolicy"
is "  and nothing else" "^ \[1\]" findings /dev/san/h1
set_paths h1 ctrl_loss_tmo 600
is "doctor names the default ctrl_loss_tmo" "warn +reconnect: .* is 600 s" shown findings /dev/san/h1
bash -c "$(findings /dev/san/h1 | sed 's/.*Action: //; s/, and connect.*//')" >/dev/null
is "  and its advice helps" "^ \[1\]" findings /dev/san/h1

head -c 1M /dev/zero >/mnt/h1/vm; set_paths h1 fast_io_fail_tmo 5
is "with fast_io_fail_tmo, no disk is promised to be direct" "fast_io_fail_tmo.*\[1\]" luna attach --lock none --direct /mnt/h1/vm
is "  but it is attached" "\[0\]" luna attach --lock none /mnt/h1/vm
is "  and doctor warns" "warn +attached-disks: .*fast_io_fail_tmo" findings /mnt/h1
luna detach /mnt/h1/vm; set_paths h1 fast_io_fail_tmo -1
is "without it, the disk is direct" "\[0\]" luna attach --lock none --direct /mnt/h1/vm
luna detach /mnt/h1/vm

san resize 2G
is "the hosts find a new size that the target has not announced" "more than before.*\[0\]" luna grow /mnt/h1

san target restart
is "the target forgets all keys: the hosts reserve the namespace again" "\[0\]" soon bash -c 'san reservation h1 | grep "all registrants: 2 keys"'
put /mnt/h1/f kept; is "  and continue" "^kept" get /mnt/h2/f

is "paths of this SAN fail over in 13 s" "failover=13s" luna tune /mnt/h1 failover=13s
put /mnt/h2/f last; set_paths h2 ctrl_loss_tmo 1; san cut h2 a; san cut h2 b
for ((i = 0; i < 90; i++)); do [ -e /dev/san/h2 ] || break; sleep 1; done
is "after ctrl_loss_tmo, the kernel removes the disk" "\[1\]" test -e /dev/san/h2
is "  the other host recovers its host" "^last" get /mnt/h1/f
san heal h2 a; san heal h2 b; san connect h2
is "  the old mount has stopped, and says what to do" "STOPPED.*has removed the disk.*luna umount" shown timeout 20 luna status /mnt/h2
is "  it is unmounted" "\[0\]" timeout 60 luna umount /mnt/h2
is "  and mounted again" "\[0\]" timeout 60 luna mount /dev/san/h2 /mnt/h2 --name h2
finish
