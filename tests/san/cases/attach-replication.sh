#!/bin/bash
# luna send with two attached images that a guest writes in turn, with FUSE bypass: each recovery point shows both at one instant.
#   san.sh run -n 1 -s 2G cases/attach-replication.sh
# shellcheck disable=SC1091,SC2317
. check
. disks
lunas
san second 2G
mkdir -p /mnt/remote /mnt/h1/db
is "mkfs on the second site" "\[0\]" luna mkfs -y -f /dev/san/h1n
is "  mount" "\[0\]" luna mount /dev/san/h1n /mnt/remote --name remote
put_random /mnt/h1/db/log.raw 4M
put_random /mnt/h1/db/data.raw 4M
log=$(luna attach --lock none --bypass-writes /mnt/h1/db/log.raw)
data=$(luna attach --lock none --bypass-writes /mnt/h1/db/data.raw)
put "$log" 0
put "$data" 0
send() { luna send /mnt/h1/db --dir /mnt/h1/replica --to /mnt/remote/replica --via 'luna receive'; }
# test_copies: replaces /mnt/remote/test by the newest recovery point
test_copies() { rm -rf /mnt/remote/test; luna replica test /mnt/remote/replica --into /mnt/remote/test; }
# is_consistent MINIMUM: the log is at most one write ahead of the data, which has all writes that had completed before the round
is_consistent() {
    local in_log in_data
    in_log=$(get /mnt/remote/test/log.raw)
    in_data=$(get /mnt/remote/test/data.raw)
    echo "the log has write $in_log, and the data $in_data; $1 had completed"
    ((in_data >= $1 && (in_log == in_data || in_log == in_data + 1)))
}
has_passed() { (($(get "$data") > $1)); }

perl -MFcntl=O_WRONLY,O_DIRECT -e '@disks = map { sysopen my $disk, $_, O_WRONLY | O_DIRECT or die "$_: $!"; $disk } @ARGV;
    $buffer = " " x 8192; substr($buffer, 0, 1) = " "; $start = (4096 - unpack("Q", pack "p", $buffer) % 4096) % 4096;
    for ($n = 1;; $n++) {
        substr($buffer, $start, 20) = sprintf "%-20d", $n;
        for $disk (@disks) { sysseek $disk, 0, 0; syswrite($disk, $buffer, 4096, $start) or die $!; select undef, undef, undef, 0.005 }
    }' "$log" "$data" &
guest=$!
completed=0
for round in 1 2 3 4 5; do
    for device in "$log" "$data"; do is "round $round: FUSE bypass is active" "\[0\]" direct "$device"; done
    is "  the guest writes" "\[0\]" soon has_passed "$completed"
    completed=$(get "$data")
    is "  luna send" "2 images.*\[0\]" send
    is "  luna replica test" "\[0\]" test_copies
    is "  the images are consistent" "\[0\]" is_consistent "$completed"
done
is "the guest has had no error" "\[0\]" kill "$guest"
wait "$guest" 2>/dev/null
is "a last round" "\[0\]" send
is "  luna replica test" "\[0\]" test_copies
for image in log data; do is "  the replica equals $image.raw" "\[0\]" cmp "/mnt/h1/db/$image.raw" "/mnt/remote/test/$image.raw"; done
is "umount the second site" "\[0\]" luna umount /mnt/remote
is "fsck of the second site" "clean.*\[0\]" luna fsck -n /dev/san/h1n
finish
