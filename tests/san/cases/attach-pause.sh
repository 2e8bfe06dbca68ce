#!/bin/bash
# How long the requests of a direct disk wait when another host uses its file, and around a snapshot. Prints the median and the maximum of the
# longest request of each round. All hosts share one processor here, so the same command also runs on a file that is not attached,
# beside the guest of the disk, and with a guest of that file.
#   SAN_rounds=15 san.sh run -n 2 -s 8G cases/attach-pause.sh
#   SAN_pieces=10000 ...    a disk with so many pieces
# shellcheck disable=SC1091,SC2034
. check
. disks
san second 16M
lunas -o noautodefrag
for f in disk other file; do dd if=/dev/zero of=/mnt/h1/$f bs=1M count=48 oflag=direct status=none; done
if [ -n "${SAN_pieces:-}" ]; then luna snapshot /mnt/h1/disk --name old >/dev/null && hammer scatter /mnt/h1/disk 0 "$SAN_pieces" 2 || failed=1; fi
D=$(luna attach --lock none --bypass-writes /mnt/h1/disk)
# The unit: the same requests to a LUN without Luna.
read -r unit _ < <(hammer waits /dev/san/h1n /etc 2 cat /etc/hosts)
is "direct" "\[0\]" direct "$D"
echo "a request to a bare LUN takes $unit us; the disk has $(pieces "$D") pieces"
shortcut() { dmsetup ls | grep -o '^luna-.*-lun'; }
row() { # TITLE FILE COLUMN
    cut -d ' ' -f "$3" "$2" | sort -n | awk -v title="$1" -v unit="$unit" '{ us[NR] = $1 } END { median = us[int(NR / 2) + 1]
        printf "        %-34s median %6.1f ms (%4.0f requests), longest %6.1f ms (%4.0f)\n", title, median / 1e3, median / unit, $1 / 1e3, $1 / unit }'
}
measure() { # TITLE HOST COMMAND...: FILE stands for the file, and ROUND for a number
    local title=$1 dir=/mnt/$2 round was words; shift 2
    ended=0; rm -f /run/disk /run/other /run/file
    for ((round = 0; round < ${SAN_rounds:-5}; round++)); do
        words=("${@/ROUND/$round}")
        direct "$D" || failed=1
        hammer waits "$D" "$dir" 0.1 "${words[@]/FILE/$dir/other}" >>/run/other || failed=1
        hammer waits /mnt/h1/file "$dir" 0.4 "${words[@]/FILE/$dir/file}" >>/run/file || failed=1
        was=$(shortcut)
        hammer waits "$D" "$dir" 1.3 "${words[@]/FILE/$dir/disk}" >>/run/disk || failed=1
        [ "$(shortcut)" = "$was" ] || ended=$((ended + 1))
    done
    echo "$title: the shortcut has ended in $ended of $round rounds"
    row "before, for 1.3 s" /run/disk 2
    row "the command on another file" /run/other 3
    row "the command on the disk" /run/disk 3
    row "afterwards, for 1.3 s" /run/disk 4
    row "guest of a file: the command" /run/file 3
    row "guest of a file: afterwards" /run/file 4
    row "duration of the command: the disk" /run/disk 5
    row "duration of the command: the file" /run/file 5
}
has_ended() { is "  it was taken back each time" "\[0\]" test "$ended" = "${SAN_rounds:-5}"; }
measure "another host opens and reads" h2 dd if=FILE of=/dev/null bs=4096 count=1 iflag=direct status=none
measure "another host writes a part of a block" h2 dd if=/dev/zero of=FILE bs=100 count=1 seek=9 conv=notrunc status=none; has_ended
measure "a snapshot" h1 luna snapshot FILE --name hereROUND; has_ended
measure "a snapshot by another host" h2 luna snapshot FILE --name thereROUND; has_ended
finish
