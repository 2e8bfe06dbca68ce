#!/bin/bash
# A path is down when the host mounts, and comes back later. Multipath uses it before it has the reservation key, but no guest gets an error.
#   san.sh run -n 1 -s 2G cases/attach-new-path.sh
# shellcheck disable=SC1091,SC2016,SC2317
. check
. disks
path=$(stat -L -c %Hr:%Lr /dev/san/h1b)
san cut h1 b; dmsetup message h1 0 "fail_path $path"; sleep 10
lunas
for name in reads writes; do head -c 1M /dev/zero >/mnt/h1/$name; done
is "--direct --bypass-writes is refused" "does not have this host's reservation key.*\[1\]" luna attach --lock none --direct --bypass-writes /mnt/h1/writes
reads=$(luna attach --lock none /mnt/h1/reads) writes=$(luna attach --lock none --bypass-writes /mnt/h1/writes 2>/dev/null)
is "reads bypass the daemon" "\[0\]" direct "$reads"
hammer run "$writes" /run/state-writes 256 2 3 10 >/dev/null
is "  but writes do not, and the status says why" "writes as .*loop path: the path /dev/.* does not have" luna status /mnt/h1
for name in reads writes; do hammer run "${!name}" /run/state-$name 256 2 15 10 >/run/$name & done
sleep 1; san heal h1 b; soon bash -c 'timeout 1 sg_turs /dev/san/h1b' >/dev/null 2>&1; dmsetup message h1 0 "reinstate_path $path"
wait
for name in reads writes; do is "the guest of '$name' has had no error" " 0 wrong, 0 errors" shown cat /run/$name; done
is "once the path has the key, writes bypass the daemon" "\[0\]" direct "$writes"
dmsetup message h1 0 fail_if_no_path
is "FUSE bypass ends when multipath stops queuing" "\[0\]" soon has_no_shortcut "$reads"
is "  and the status says why" "loop path: the guest would get I/O errors while all paths are down" luna status /mnt/h1
finish
