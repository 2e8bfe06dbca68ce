#!/bin/bash
# Makes a golden volume with the marks of lost writes, with the binary of one release. Run it as root, if that release stores them differently.
#
#   tests/contain.sh tests/golden/lost-writes/make.sh COMMIT "$(tests/earlier.sh COMMIT)"
#
# It writes COMMIT.xz beside this script, which tests/tests/all/safe_copies.rs opens. The LUN has rejected the data of damaged/1 to damaged/3,
# but not that of the file whole.
set -euo pipefail
if [ $# != 2 ]; then
    echo "usage: tests/golden/lost-writes/make.sh COMMIT LUNA" >&2
    exit 2
fi
output=$(dirname "$(realpath "$0")")/$1.xz
luna=$(realpath "$2")
if [ -e "$output" ]; then
    echo "make.sh: $output exists, and golden volumes are never replaced" >&2
    exit 1
fi
work=$(mktemp -d)
cd "$work"
mkdir mount
truncate -s 64M lun
"$luna" mkfs --yes --slots 2 lun >/dev/null
# shellcheck disable=SC2016 # nbdkit runs these scripts
nbdkit --unix socket eval get_size='stat -c %s '"$work/lun" flush=true can_multi_conn=true \
    pread='dd if='"$work/lun"' skip=$4 count=$3 bs=1M iflag=count_bytes,skip_bytes status=none' \
    pwrite='data=$(mktemp -p "$tmpdir"); cat >"$data"
        if grep -q REJECTED "$data"; then echo EINVAL >&2; exit 1; fi
        dd if="$data" of='"$work/lun"' seek=$4 bs=1M oflag=seek_bytes conv=notrunc status=none; rm "$data"'
"$luna" mount "nbd+unix:///?socket=$work/socket" mount --name golden --listen 127.76.85.1:61001 -o fence=lease
mkdir mount/damaged
seq 5000 >mount/whole
for number in 1 2 3; do
    printf 'REJECTED%20000s' "$number" | dd of="mount/damaged/$number" bs=1M iflag=fullblock status=none || true
    until getfattr -n user.luna.lost_writes "mount/damaged/$number" &>/dev/null; do sleep 0.2; done
done
"$luna" umount mount
xz -c lun >"$output"
