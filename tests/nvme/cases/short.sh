#!/bin/bash
# Two hosts mount a namespace, and one mounts again. Then it is killed while it writes, and the other one fences it.
#   nvme.sh run -n 2 -s 1G cases/short.sh
# shellcheck source=tests/san/guest/check
. check
# shellcheck disable=SC2119 # without options
lunas
is "the mounts fence by reservation" "fencing +reservation" luna status /mnt/h2
put /mnt/h1/f first
is "the host that has reserved the namespace unmounts" "\[0\]" luna umount /mnt/h1
is "the other one keeps it reserved" "all registrants: 1 keys" san reservation h2
is "it mounts again" "\[0\]" timeout 120 luna mount /dev/san/h1 /mnt/h1 --name h1
load write-sync /mnt/h1/disk /run/state "${SAN_pause:-0}" 2>/dev/null &
for ((i = 0; i < 300; i++)); do [[ ! $(od -An -tu8 -N8 /run/state 2>/dev/null) =~ [0-9]{2} ]] || break; sleep 0.2; done
kill -9 "$(pgrep -f 'mount --daemon /dev/san/h1 ')"; t=$(now)
wait
is "the other host recovers it" "^first" get /mnt/h2/f
is "and has all acknowledged writes" "\[0\]" load check /mnt/h2/disk /run/state
is "  the same check fails for another file" "acknowledged.*\[1\]" load check /mnt/h2/f /run/state
echo "        after $(($(now) - t)) ms"
is "the fence ends with the reply, without a wait" "reports that it has aborted its writes" grep -h 'key of the host' /run/luna/*.log
is "the killed host is fenced" "EBADE" pr /dev/san/h1 write 1048576 1
umount -l /mnt/h1
is "it mounts again" "\[0\]" timeout 120 luna mount /dev/san/h1 /mnt/h1 --name h1
for h in h1 h2; do is "umount $h" "\[0\]" luna umount /mnt/$h; done
is "no reservation and no key is left" "NO reservation held" san reservation h1
is "fsck" "clean.*\[0\]" luna fsck -n /dev/san/h2
exit "$failed"
