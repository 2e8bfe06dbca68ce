#!/bin/bash
# Records what one release passes on in `luna restart`, with the binary of that release. Run it once per release, as root.
#
#   tests/contain.sh tests/golden/restart/make.sh COMMIT "$(tests/earlier.sh COMMIT)"
#
# It writes the directory COMMIT beside this script:
#
#   state.json         the saved state of a mount in the iSCSI guest, with every optional part (state.sh)
#   state-loop.json    the saved state of a mount with an image on a plain loop device
#   mirror.xz, lun.xz  the shared memory of a mount with the option resume, and its LUN, at a crash (crash_with_open_files.py)
#   check.jsonl        the argument of `luna restart-check`
#   supervisor.jsonl   one of each message between the supervisor and its daemons
#   on_evict.jsonl     one of each message to the on_evict runner
set -euo pipefail
if [ $# != 2 ]; then
    echo "usage: tests/golden/restart/make.sh COMMIT LUNA" >&2
    exit 2
fi
luna=$(realpath "$2")
here=$(dirname "$(realpath "$0")")
output=$here/$1
if [ -e "$output" ]; then
    echo "make.sh: $output exists, and golden files are never replaced. Use the name of another commit." >&2
    exit 1
fi
work=/tmp/luna-golden/restart
rm -rf --one-file-system $work
mkdir -p $work/{a,b,result}
cd $work

SAN=$(realpath "$here/../../../target/san") SAN_luna=$luna "$here/../../san/san.sh" run -n 1 -s 1G "$here/state.sh" 2>&1 | tee guest.log
cp "$(sed -n 's/.* exit status are in //p' guest.log)/state.json" result/

# This successor fails, because it finds another file in place of the LUN.
cat >failing <<END
#!/bin/sh
[ "\$1" != restart-check ] || { printf '%s\n' "\$2" >$work/result/check.jsonl; exec '$luna' "\$@"; }
exec unshare --mount sh -c 'mount --bind $work/empty $work/lun && exec "\$@"' - '$luna' "\$@"
END
chmod +x failing
truncate -s 256M lun empty
"$luna" mkfs --yes --slots 4 lun
strace --follow-forks --seccomp-bpf --trace=sendmsg,write --string-limit=9999 --output=trace bash -eu -s "$luna" <<'END'
"$1" mount lun a --name a --listen 127.0.0.1:0 -o on_evict=/bin/true,metrics=127.0.0.1:19633
"$1" mount lun b --name b --listen 127.0.0.1:0 -o on_evict=/bin/true
"$1" restart a --program failing 2>&1 | grep "has resumed"
pkill -STOP -f -- '--daemon .* --name b'
until "$1" events a | grep -q 'b .*recovered'; do sleep 1; done
pkill -CONT -f -- '--daemon .* --name b'
until grep -q '"Lost' trace; do sleep 1; done
"$1" umount b || true
"$1" umount a
END

# The feature level of this volume is too low for the option resume, and the daemon tells its supervisor so.
truncate -s 64M compatible
"$luna" mkfs --yes --compatible --slots 4 compatible
strace --follow-forks --seccomp-bpf --trace=sendmsg --string-limit=9999 --output=trace --output-append-mode bash -eu -s "$luna" <<'END'
"$1" mount compatible a --name a --listen 127.76.85.1:0 -o resume
timeout 30 sh -c 'until grep -q NotResumable trace; do sleep 1; done'
"$1" umount a
END

# After a crash, it finds an empty state.
cat >saving <<END
#!/bin/sh
[ "\$1" = restart-check ] || cat "\$(find /proc/\$PPID/fd -lname '*luna-state*')" >>$work/result/state-loop.json
exec '$luna' "\$@"
END
chmod +x saving
truncate -s 64M small
"$luna" mkfs --yes --slots 4 small
strace --follow-forks --seccomp-bpf --trace=sendmsg --string-limit=9999 --output=trace --output-append-mode bash -eu -s "$luna" "$here" <<'END'
# Without device-mapper, images get a plain loop device.
mkdir -p /dev/mapper
mount -t tmpfs none /dev/mapper
mount -t tmpfs none /sys/class/misc
"$1" mount small a --name a --listen 127.76.85.1:0 -o resume
"$1" mount small b --name b --listen 127.76.85.1:0
truncate -s 1M a/attached.raw
"$1" attach --lock exclusive --holder web a/attached.raw
"$1" restart a --program saving
"$1" detach a/attached.raw
"$2/crash_with_open_files.py" "$1"
umount --lazy a
END
grep -q '"bare"' result/state-loop.json
xz --stdout small >result/lun.xz
xz --stdout mirror >result/mirror.xz

one_of_each() { sed 's/\\"/"/g' | LC_ALL=C sort | awk -F '"' '!seen[$2]++'; }
sed -n 's/.*sendmsg(.*iov_base="\(\[.*\]\)", iov_len.*/\1/p' trace | one_of_each >result/supervisor.jsonl
sed -nE 's/.*write\([0-9]+, "(\{?\\"(Mounted|Lost|Unmounted)\\".*)\\n", .*/\1/p' trace | one_of_each >result/on_evict.jsonl
mv result "$output"
rm -rf --one-file-system $work
