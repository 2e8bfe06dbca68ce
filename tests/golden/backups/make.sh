#!/bin/bash
# Makes the golden backups of one release, with the binary of that release. Run it once per release, as root.
#
#   tests/contain.sh tests/golden/backups/make.sh COMMIT "$(tests/earlier.sh COMMIT)"
#
# It writes COMMIT.tar.xz beside this script, which tests/tests/all/golden_backups.rs opens:
#
#   primary.lun      a volume with the images in vm/, their replica directory, and the snapshot of the last export
#   secondary.lun    a volume with the replica directory that has received them
#   chain/DAY.qcow2  a full export of vm/web.raw on day 1, and incremental ones on days 2 and 3
#   expected/DAY/    the images of each day; a link in expected/ leads there from the name of each recovery point
set -euo pipefail
if [ $# != 2 ]; then
    echo "usage: tests/golden/backups/make.sh COMMIT LUNA" >&2
    exit 2
fi
luna=$(realpath "$2")
output=$(dirname "$(realpath "$0")")/$1.tar.xz
if [ -e "$output" ]; then
    echo "make.sh: $output exists, and golden backups are never replaced. Use the name of another commit." >&2
    exit 1
fi
work=$(mktemp -d)
cd "$work"

# write_blocks IMAGE TAG FIRST COUNT: every 4 KiB block is unique, and compresses well.
write_blocks() {
    seq -f "$1 $2 %.0f" "$3" $(($3 + $4 - 1)) | awk '{ printf "%-4095s\n", $0 }' |
        dd of="primary/vm/$1" bs=4096 iflag=fullblock seek="$3" conv=notrunc,fsync status=none
}

back_up() {
    local day=$1
    local base=primary/vm/web.raw@$((day - 1))
    local incremental=()
    local point
    mkdir "expected/$day"
    cp primary/vm/{web,db}.raw "expected/$day"
    point=$("$luna" send primary/vm --dir primary/replica --via "'$luna' receive" --to "$work/secondary/replica" --json | jq -r .recovery_point)
    ln -s "$day" "expected/$point"
    [ ! -e "$base" ] || incremental=(--since "$base" --backing "chain/$((day - 1)).qcow2")
    "$luna" snapshot primary/vm/web.raw --name "$day"
    "$luna" export "primary/vm/web.raw@$day" "chain/$day.qcow2" "${incremental[@]}"
    rm -f "$base"
}

for site in primary secondary; do
    mkdir $site
    truncate -s 128M $site.lun
    "$luna" mkfs --yes --slots 2 --label $site $site.lun >/dev/null
    "$luna" mount $site.lun $site --name $site --listen 127.76.85.1:0
done
mkdir primary/vm chain expected

write_blocks web.raw first 0 600
write_blocks db.raw first 100 50
back_up 1
write_blocks web.raw second 17 3
fallocate --punch-hole --offset 1M --length 256K primary/vm/web.raw
truncate -s 500001 primary/vm/db.raw
back_up 2
write_blocks web.raw third 1000 24
write_blocks db.raw third 3 1
back_up 3

"$luna" umount primary
"$luna" umount secondary
tar --create --xz --sparse --file "$output" primary.lun secondary.lun chain expected
rm -r "$work"
ls -l "$output"
