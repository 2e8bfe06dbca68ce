#!/bin/bash
# Other problems on a SAN: foreign reservations, a key that was removed by hand, a copy of the LUN, a LUN that shrinks, an array that
# loses its reservations or rejects discards.
#   san.sh run -n 2 -s 16G cases/trouble.sh
#   nvme.sh run -n 2 -s 512M ...     smaller, because the last repair searches the LUN for lost metadata
. check
one_line() { local out status; out=$("$@" 2>&1); status=$?; echo "$out"; [ "$(wc -l <<<"$out")" = 1 ] && return $status; return 99; }
device() { basename "$(readlink "/dev/san/$1")"; }

pr /dev/san/h2 replace 77 >/dev/null; pr /dev/san/h2 reserve 77 1 >/dev/null
is "a foreign reservation: mkfs reports it and writes nothing" "reserved by others.*\[1\]" one_line luna mkfs -y -f /dev/san/h1
pr /dev/san/h2 release 77 1 >/dev/null
lunas
for h in h1 h2; do luna umount /mnt/$h; done
pr /dev/san/h2 replace 77 >/dev/null; pr /dev/san/h2 reserve 77 1 >/dev/null
is "a foreign reservation: mount reports it" "reserved by others.*\[1\]" one_line luna mount /dev/san/h1 /mnt/h1 --name h1
pr /dev/san/h2 release 77 1 >/dev/null; san unregister h2
for h in h1 h2; do luna mount /dev/san/$h /mnt/$h --name $h || failed=1; done
luna umount /mnt/h2
san unregister h2
keys=$(san keys h1)
is "a copy of a running machine is refused" "by a host with the same identity.*\[1\]" one_line luna mount /dev/san/h2 /mnt/h2 --name h1
is "before it has touched a reservation key" "^ \[0\]" diff <(echo "$keys") <(san keys h1)
if [ -n "${SAN_nvme:-}" ]; then
    san remove h2; san connect h2 h1
    is "a host with the identifier of another one is refused" "h1 reaches this LUN through the same initiator.*/etc/nvme/hostid.*\[1\]" \
        one_line luna mount /dev/san/h2 /mnt/h2 --name h2
    is "  and has left the key of that one" "^ \[0\]" diff <(echo "$keys" | grep key) <(san keys h1 | grep key)
    is "  which continues" "\[0\]" put /mnt/h1/f alone
    san remove h2; san connect h2
fi
is "one disk has one mount on a machine" "in use on this host.*\[1\]" one_line luna mount /dev/san/h1 /mnt/h2 --name again
is "by label: not found" "no block device.*LABEL=vms.*\[1\]" one_line luna mount LABEL=vms /mnt/h2
id=$(luna dump /dev/san/h1 superblock --json | sed -n 's/.*"volume": *"\([^"]*\)".*/\1/p'); [ -n "$id" ] || id=$(luna status /dev/san/h1 | sed -n 's/.*) \([0-9a-f-]*\) on.*/\1/p')
is "by id: several devices have it, so they are copies" "$(device h1) and .*$(device h2) all hold UUID.*\[1\]" one_line luna mount "UUID=$id" /mnt/h2
is "udev knows the volume" "ID_FS_TYPE=luna.*ID_FS_UUID=$id" luna udev /dev/san/h1
luna mount /dev/san/h2 /mnt/h2 --name h2 || failed=1

put /mnt/h1/f before
san unregister h1
put /mnt/h1/f by-h1; put /mnt/h2/f by-h2
is "a member whose key was removed by hand registers again" "^by-h2 +\[0\]" get /mnt/h1/f

san target forget
sleep 8
is "the array lost all reservations: the hosts reserve the LUN again" "all registrants" san reservation h1
put /mnt/h1/f after; is "and continue" "^after" get /mnt/h2/f
san refuse discards
put_random /mnt/h1/big 16M; rm /mnt/h1/big; sync /mnt/h2/f
# The mounts send no discards by themselves.
luna trim /mnt/h1
is "discards are rejected: no effect on the data" "^after" get /mnt/h1/f
for h in h1 h2; do is "umount $h" "\[0\]" luna umount /mnt/$h; done
is "fsck" "clean.*\[0\]" luna fsck -n /dev/san/h1

luna mount /dev/san/h1 /mnt/h1 --name h1; put /mnt/h1/f kept
san resize $(($(numfmt --from=iec "$SAN_size") / 2)); san rescan
put /mnt/h1/f still
is "the LUN shrinks under a mount: the remaining part still works" "^still" get /mnt/h1/f
is "umount" "\[0\]" luna umount /mnt/h1
is "a LUN that shrank is not mounted" "restore the LUN's original size.*\[1\]" one_line luna mount /dev/san/h1 /mnt/h1 --name h1
san resize "$SAN_size"; san rescan
is "the LUN has its old size again: it can be mounted" "\[0\]" luna mount /dev/san/h1 /mnt/h1 --name h1
is "and has the data of the remaining part" "^still" get /mnt/h1/f
luna umount /mnt/h1
is "fsck" "\[[01]\]" luna fsck -y /dev/san/h1
is "fsck" "clean.*\[0\]" luna fsck -n /dev/san/h1
exit $failed
