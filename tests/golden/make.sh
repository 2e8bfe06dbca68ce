#!/bin/bash
# Makes the volumes that every later Luna must mount, check and repair: tests/golden/make.sh FORMAT, with $LUNA as the program.
# Run it when a format is released, never again for the same one. tests/tests/all/golden.rs tries them.
# The volumes of format 1 were written by commit dc448dd, the oldest supported release; the dirty one was made again for commit 2fde6fb.
# releases/make.sh makes the volumes with later features.
#   clean    one of each kind of file, left in order
#   dirty    three hosts killed in the middle of work: journals to replay, a file without a name
#   full     not one block free
set -eu
luna=${LUNA:-target/release/luna}; out=$(dirname "$0")/$1; work=$(mktemp -d)
mkdir -p "$out" "$work"/{a,b,c}
trap 'for h in a b c; do umount -l "$work/$h" 2>/dev/null; done; rm -rf "$work"' EXIT

new() { rm -f "$work/lun"; truncate -s 96M "$work/lun"; "$luna" mkfs -y -N 4 -L "$1" "$work/lun" >/dev/null; }
up() { for h in "$@"; do "$luna" mount "$work/lun" "$work/$h" --name "$h"; done; }
# what must be found again: type, mode, target of links, and the content of files
list() { (cd "$1" && find . -printf '%y %m %p %l\n' | sort && find . -type f -print0 | sort -z | xargs -0 -r cksum) >"$out/$2.txt"; }
keep() { xz -6c "$work/lun" >"$out/$1.xz"; }

new clean; up a b
mkdir -p "$work"/a/{many,deep/er}
for ((n = 0; n < 200; n++)); do echo "$n" >"$work/a/many/a name long enough to need a tree of several leaves, number $n"; done
echo small >"$work/a/inline"; ln -s ../inline "$work/a/deep/link"; ln "$work/b/inline" "$work/b/second name"
yes luna | head -c 3000001 >"$work/b/deep/er/extents"
for ((n = 0; n < 400; n++)); do printf %-4096s "$n" | dd of="$work/b/holes" bs=4096 seek=$((n * 3)) conv=notrunc status=none; done
truncate -s 5T "$work/a/sparse"; fallocate -l 2M "$work/a/allocated"
setfattr -n user.note -v kept "$work/a/inline"; mkfifo "$work/a/fifo"; chmod 4711 "$work/a/allocated"
rm -f "$work"/a/many/*7
(cd "$work/b" && rm sparse) # too long for cksum
list "$work/b" clean; "$luna" umount "$work/a"; "$luna" umount "$work/b"; keep clean

new dirty; up a b c
mkdir "$work/a/kept"
for h in a b c; do
    for ((n = 0; n < 60; n++)); do yes "$h$n" | head -c $((n * 700 + 1)) >"$work/$h/kept/$h$n"; done
done
sync "$work"/{a,b,c}/kept/*; list "$work/a/kept" dirty
yes open | head -c 1000000 >"$work/a/open"; exec 9<"$work/a/open"; rm "$work/b/open"
for h in a b c; do (for ((n = 0; ; n++)); do mkdir "$work/$h/$h$n" && echo "$n" >"$work/$h/$h$n/f" && sync "$work/$h/$h$n/f" || exit; done) 2>/dev/null & done
sleep 0.7; pkill -9 -f "mount --daemon $work/lun"; exec 9<&-; wait; keep dirty
for h in a b c; do umount -l "$work/$h" 2>/dev/null || true; done; sleep 2

new full; up a
yes full | head -c 1000000 >"$work/a/first"; sync "$work/a/first"
yes luna | dd of="$work/a/rest" bs=1M iflag=fullblock status=none 2>/dev/null || true
for ((n = 0; n < 3000; n++)); do echo "$n" >"$work/a/$n" 2>/dev/null || break; done
list "$work/a" full; "$luna" umount "$work/a"; keep full
ls -l "$out"
