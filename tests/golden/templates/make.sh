#!/bin/bash
# Makes a golden repository with a shared template, zstd and a differential backup. Run it as root, if a release stores those differently.
#
#   tests/contain.sh tests/golden/templates/make.sh RELEASE LUNA
#
# It writes RELEASE.tar.xz beside this script, which tests/tests/all/golden_backups.rs opens:
#
#   repository/  nine daily backups of the clones vms/web and vms/db
#   expected/N   the output of sha256sum for their disks at the backup with the number N
set -euo pipefail
if [ $# != 2 ]; then
    echo "usage: tests/golden/templates/make.sh RELEASE LUNA" >&2
    exit 2
fi
output=$(dirname "$(realpath "$0")")/$1.tar.xz
luna=$(realpath "$2")
if [ -e "$output" ]; then
    echo "make.sh: $output exists, and golden backups are never replaced" >&2
    exit 1
fi
cd "$(mktemp -d)"
mkdir volume repository expected
truncate -s 256M lun
"$luna" mkfs --yes --slots 2 --label golden lun >/dev/null
"$luna" mount lun volume --name golden --listen 127.76.85.1:61001 -o fence=lease
"$luna" backup init repository

# write_blocks IMAGE FIRST COUNT: every 4 KiB block is unique, and compresses well.
write_blocks() {
    seq -f "$1 $2 %.0f" "$3" | awk '{ printf "%-4095s\n", $0 }' | dd of="volume/$1" bs=4096 iflag=fullblock seek="$2" conv=notrunc,fsync status=none
}

write_blocks template.raw 0 768
for vm in web db; do
    mkdir -p volume/vms/$vm
    "$luna" clone volume/template.raw volume/vms/$vm/disk.raw
    write_blocks vms/$vm/disk.raw 700 200
done
for number in {1..9}; do
    write_blocks vms/web/disk.raw $((number * 50)) 3
    [ "$number" != 4 ] || fallocate --punch-hole --offset 20k --length 200k volume/vms/db/disk.raw
    NO_FAKE_STAT=1 DONT_FAKE_MONOTONIC=1 faketime -m -f "$((number - 10))d" "$luna" backup run volume/vms --to repository
    (cd volume && sha256sum vms/*/disk.raw) >"expected/$number"
done
"$luna" umount volume
tar -cJf "$output" repository expected
