#!/bin/bash
# Makes the golden volumes of one release, with the binary of that release. Run it once per release, as root. It needs jq and Python.
#
#   tests/golden/releases/make.sh COMMIT "$(tests/earlier.sh COMMIT)" [LEVEL]
#
# A release that adds several feature levels needs one more run for each but the newest, with that LEVEL and the name COMMIT-level-LEVEL.
#
# It writes two volumes with two LUNs each, and their manifests, to the directory COMMIT beside this script:
#
#   clean    extended by `luna volume add`, and unmounted
#   dirty    striped; its two hosts were killed, with synced changes that exist only in the journal, and a deleted file still open
#
# tests/tests/all/golden_releases.rs opens them. When a release has a new on-disk feature, use that feature in `populate`.
set -euo pipefail
if [ $# != 2 ] && [ $# != 3 ]; then
    echo "usage: tests/golden/releases/make.sh COMMIT LUNA [LEVEL]" >&2
    exit 2
fi
release=$1
wanted_level=${3:-}
luna=$(realpath "$2")
scripts=$(dirname "$(realpath "$0")")
output=$scripts/$release

fail() {
    echo "make.sh: $1" >&2
    exit 1
}

[ ! -e "$output" ] || fail "$output exists, and golden volumes are never replaced. Use the name of another commit."

work=$(mktemp -d /tmp/luna-golden-work.XXXXXX)
a=$work/a
b=$work/b
daemons=()
mkdir "$a" "$b" "$work/output"

clean_up() {
    [ ${#daemons[@]} = 0 ] || kill -KILL "${daemons[@]}" 2>/dev/null || true
    umount --lazy "$a" "$b" 2>/dev/null || true
    rm -rf --one-file-system "$work" "/tmp/luna-golden/$release"-{clean,dirty}
}
trap clean_up EXIT

# A volume stores the paths of its LUNs, so the test unpacks them to the same directory.
create_luns() {
    local directory=/tmp/luna-golden/$release-$1
    mkdir -p "$directory"
    luns=("$directory/lun0" "$directory/lun1")
    rm -f "${luns[@]}"
    truncate -s 64M "${luns[@]}"
}

# After `luna certify` has found that the LUNs can discard, `luna mkfs` sets compatible bit 1. Early releases lack the command.
certify_luns() {
    local lun
    "$luna" certify --help >/dev/null 2>&1 || return 0
    for lun in "$@"; do
        "$luna" certify "$lun" --hosts 1 --time 3s --name a --yes >/dev/null
    done
}

can_resume() {
    [ "${wanted_level:-9}" -ge 9 ] && "$luna" mount --help | grep '^  resume ' >/dev/null
}

# The addresses of killed hosts stay on the volume, and later hosts try them. No other process should ever listen there.
mount_host() {
    local name=$1
    local port=$2
    local options=(--foreground)
    [ "$name" = a ] || ! can_resume || options+=(-o resume)
    "$luna" mount "${luns[0]}" "$work/$name" --name "$name" --listen "127.76.85.1:$port" --log "$work/$name.log" "${options[@]}" &
    daemons+=($!)
    until mountpoint -q "$work/$name"; do
        kill -0 "${daemons[-1]}"
        sleep 0.1
    done
    [ -z "$wanted_level" ] || "$luna" tune "$work/$name" "level=$wanted_level" >/dev/null
}

# write_blocks FILE TAG FIRST COUNT: every 4 KiB block names its tag and its position, so it compresses well but is unique.
write_blocks() {
    seq -f "golden block $2 %.0f" "$3" $(($3 + $4 - 1)) | awk '{ printf "%-4095s\n", $0 }' |
        dd of="$1" bs=64K iflag=fullblock oflag=seek_bytes seek=$(($3 * 4096)) conv=notrunc,fsync status=none
}

# scatter FILE TAG FIRST: overwrites short runs of blocks all over a 4 MiB image.
scatter() {
    local block
    for ((block = $3; block < 1000; block += 97)); do
        write_blocks "$1" "$2" "$block" 3
    done
}

create_images() {
    local vm=$a/tenant/vm.raw
    local n
    mkdir "$a/tenant"
    "$luna" quota "$a/tenant" --size 12M --files 20 >/dev/null
    write_blocks "$vm" vm 0 1024
    for n in 1 2 3; do
        "$luna" snapshot "$vm" --name "$n" >/dev/null
        scatter "$vm" "after-snapshot-$n" $((n * 2))
    done
    rm "$b/tenant/vm.raw@2"
    "$luna" clone "$b/tenant/vm.raw@1" "$b/clone-of-1.raw" >/dev/null
    "$luna" clone "$vm" "$a/clone.raw" "$a/rolled-back.raw" >/dev/null
    scatter "$b/clone-of-1.raw" clone-of-1 40
    scatter "$a/rolled-back.raw" undone 50
    "$luna" rollback "$a/rolled-back.raw" "$vm@3" >/dev/null
    "$luna" limit "$vm" --iops 50000 --mibs 900 >/dev/null
    setfattr -n user.binary -v "0x$(printf '00ff%.0s' {1..100})" "$vm"
}

create_other_files() {
    local n
    mkdir "$b/many"
    # The long names make the directory larger than one block.
    for ((n = 0; n < 40; n++)); do
        seq "$n" $((n * n)) >"$b/many/$(printf '%0120d' "$n")"
    done
    echo small >"$a/small"
    ln "$b/small" "$b/many/hard link"
    ln -s tenant/vm.raw "$a/symlink"
    mkfifo "$a/fifo"
    chown 1234:5678 "$a/small"
    chmod 4711 "$a/small"
    touch -d '2001-02-03 04:05:06.789 UTC' "$a/small"
    setfattr -n user.note -v kept "$a/small"
    setfattr -n trusted.note -v directory "$a/many"
    for n in 0 5 300 $((1 << 28)); do
        write_blocks "$b/sparse.raw" sparse "$n" 2
    done
    truncate -s 2T "$b/sparse.raw"
}

# Releases before feature level 6 have neither ACLs nor flags.
restrict_access() {
    mkdir "$a/team"
    setfacl -m u:1234:rx,d:g:5678:r "$a/team" 2>/dev/null || return 0
    echo template >"$b/team/immutable"
    echo entry >"$b/team/append-only"
    chattr +i "$a/team/immutable"
    chattr +a "$a/team/append-only"
}

# From feature level 8 on, the image gets single extents where its snapshot has several, of two birth generations.
merge_inherited_extents() {
    local image=$a/merged.raw
    local n
    "$luna" defrag --help 2>/dev/null | grep -q -- --in-place || return 0
    write_blocks "$image" merged 0 1024
    "$luna" snapshot "$image" --name 1 >/dev/null
    for n in 1 2; do
        scatter "$image" "merged-$n" $((n * 10))
        "$luna" snapshot "$image" --name $((n + 1)) >/dev/null
        rm "$image@$n"
        sleep 2
        "$luna" defrag --in-place "$image" >/dev/null
    done
}

# From feature level 9 on, the files that are written after this crash have a writer epoch.
begin_writer_epoch() {
    can_resume || return 0
    pkill -KILL --parent "${daemons[1]}" --full -- --successor
    sleep 1
    ls "$b" >/dev/null
}

populate() {
    "$luna" tune "$a" failover=100s >/dev/null
    create_images
    begin_writer_epoch
    merge_inherited_extents
    create_other_files
    restrict_access
    # Early releases lack the command.
    if "$luna" restart --help >/dev/null 2>&1; then
        "$luna" restart "$b" >/dev/null
    fi
    # Luna finishes deleting a snapshot in the background, and the usage of a quota can be two seconds old.
    sleep 5
}

# Leaves a deleted image whose directory is gone, and the former content of a truncated one. Early releases lack the command.
retain_images() {
    "$luna" undelete --help >/dev/null 2>&1 || return 0
    "$luna" tune "$a" undelete=365d >/dev/null
    mkdir -m 750 "$a/gone"
    write_blocks "$a/gone/deleted.raw" retained 4096 8
    write_blocks "$a/truncated.raw" retained 4096 8
    sha256sum <"$a/truncated.raw" | jq -R '{retained: {paths: ["gone/deleted.raw", "truncated.raw"], sha256: .[:64]}}' >"$work/retained.part"
    rm -r "$a/gone"
    : >"$a/truncated.raw"
}

# The test checks these values in the unpacked volume, too.
describe_features() {
    local bits
    local level
    bits=$("$luna" dump "${luns[0]}" superblock --json | jq -r '.features | capture("^compat (?<bits>0x[0-9a-f]+)").bits')
    level=$("$luna" dump "${luns[0]}" slots --json | jq -r '."feature level"')
    jq -n --argjson bits $((bits)) --argjson level "$level" '{features: {compatible_bits: $bits, level: $level}}'
}

store_luns() {
    local n
    for n in 0 1; do
        grep -qa '^golden block ' "${luns[n]}" || fail "LUN $n of the $1 volume has no file data. Make the images larger."
        xz -6 --stdout "${luns[n]}" >"$work/output/$1.lun$n.xz"
    done
}

# Describes the volume that host a has mounted, and adds the other parts of the manifest.
store_manifest() {
    "$scripts/describe.py" "$a" "$luna" >"$work/content.part"
    describe_features >"$work/features.part"
    jq --slurp add "$work"/*.part >"$work/output/$1.json"
    rm "$work"/*.part
}

unmount_hosts() {
    local mount_point
    for mount_point in "$@"; do
        "$luna" umount "$mount_point"
    done
    wait "${daemons[@]}"
    daemons=()
}

# Adds the failed check `discard` to the verdict on a LUN, in the format of tools/certify/src/sealed.rs. `luna mkfs` then sets compatible bit 2.
fail_discard_check() {
    python3 - "$1" <<'END'
import json, struct, sys, zlib
verdict = json.dumps({"failed": ["discard"], "hosts": 1}).encode()
with open(sys.argv[1], "r+b") as lun:
    lun.seek(128 << 10)
    lun.write((b"lunacert" + struct.pack("<II", len(verdict), zlib.crc32(verdict)) + verdict).ljust(4096, b"\0"))
END
}

make_clean_volume() {
    local free_bytes
    create_luns clean
    certify_luns "${luns[0]}"
    "$luna" mkfs --yes ${wanted_level:+--compatible} --slots 4 --label clean "${luns[0]}" >/dev/null
    mount_host a 61001
    mount_host b 61002
    write_blocks "$a/before-extension.raw" before-extension 0 256
    # An added LUN is used only when the first one is nearly full.
    free_bytes=$(df --output=avail -B1 "$a" | tail -n 1)
    fallocate -l $((free_bytes - (2 << 20))) "$a/filler"
    "$luna" volume add "$a" "${luns[1]}" >/dev/null
    populate
    rm "$a/filler"
    retain_images
    store_manifest clean
    unmount_hosts "$a" "$b"
    store_luns clean
}

# Creates files on host b until it is killed, and prints the name of each one that was synced.
keep_busy() {
    local n
    for ((n = 0; ; n++)); do
        echo "$n" >"$b/busy/$n" && sync "$b/busy/$n" "$b/busy" || return 0
        echo "$n"
        sleep 0.02
    done
}

# Luna soon writes journaled blocks to their home locations, so nothing slow may come between these changes and the crash.
change_and_crash() {
    local path
    "$luna" snapshot "$a/clone.raw" --name journal-only --dir "$a/late" >/dev/null
    echo "only in the journal" >"$a/late/journal-only"
    sync "$a/late/journal-only" "$a/late"
    # Stop both first, or the survivor could start to recover the other host.
    pkill -STOP --parent "${daemons[1]}" --full -- --successor || true
    kill -STOP "${daemons[@]}"
    kill -KILL "${daemons[@]}"
    wait 2>/dev/null
    daemons=()
    # `luna dump` reads the home locations, and ignores the journals.
    for path in /late/journal-only /late/clone.raw@journal-only; do
        if "$luna" dump "${luns[0]}" path "$path" >/dev/null 2>&1; then
            fail "$path has reached its home location before the crash. Run this script again, on an idle host."
        fi
    done
}

# There was no time to describe the volume before the crash, so the manifest says what the same release finds after its own recovery.
record_recovered_volume() {
    mount_host a 61001
    cmp "$a/clone.raw" "$a/late/clone.raw@journal-only"
    grep -qx "only in the journal" "$a/late/journal-only"
    jq --slurp '{synced_busy_files: .}' "$work/synced" >"$work/synced.part"
    store_manifest dirty
    unmount_hosts "$a"
}

make_dirty_volume() {
    local open_file
    create_luns dirty
    certify_luns "${luns[@]}"
    fail_discard_check "${luns[1]}"
    "$luna" mkfs --yes ${wanted_level:+--compatible} --slots 4 --label dirty --stripe "${luns[@]}" >/dev/null
    mount_host a 61001
    mount_host b 61002
    mkdir "$b/busy"
    populate
    write_blocks "$a/deleted.raw" deleted 0 512
    exec {open_file}<"$a/deleted.raw"
    rm "$a/deleted.raw"
    retain_images
    mkdir "$a/late"
    keep_busy >"$work/synced" 2>/dev/null &
    scatter "$a/clone.raw" before-crash 60
    sleep 1
    change_and_crash
    exec {open_file}<&-
    umount --lazy "$a" "$b"
    store_luns dirty
    record_recovered_volume
}

make_clean_volume
make_dirty_volume
mv "$work/output" "$output"
ls -l "$output"
