#!/bin/bash
# Attached images under QEMU's block layer, with each of its I/O engines and the options that Proxmox VE and libvirt set. QEMU opens the device
# once, so its abilities must stay the same while FUSE bypass comes and goes. The image must stay as thin as a file.
#   san.sh run -n 1 -s 2G cases/attach-qemu.sh
#   SAN_engines=io_uring ...    only this engine
# shellcheck disable=SC1091,SC2317
. check
. disks
echo "        Linux $(uname -r)"
lunas
# abilities DEVICE: what a process may learn about it when it opens it
abilities() {
    local queue discard zeroes cache block
    queue=/sys/dev/block/$(stat -L -c %Hr:%Lr "$1")/queue
    read -r discard <"$queue/discard_max_bytes"; read -r zeroes <"$queue/write_zeroes_max_bytes"
    read -r cache <"$queue/write_cache"; read -r block <"$queue/logical_block_size"
    printf 'discard %d, write-zeroes %d, %s, %d bytes, NOWAIT ' $((discard > 0)) $((zeroes > 0)) "$cache" "$block"
    # preadv2 with RWF_NOWAIT, which is how io_uring makes its first attempt
    perl -MFcntl=O_RDONLY,O_DIRECT -e 'sysopen F, shift, O_RDONLY | O_DIRECT or die; $data = "\0" x 8192; $at = unpack "Q", pack "p", $data;
        $vector = pack "QQ", $at + (-$at & 4095), 4096; print syscall(327, fileno F, $vector, 1, 0, 0, 8) < 0 && $!{EOPNOTSUPP} ? 0 : 1' "$1"
}
start_qemu() { # DEVICE OPTIONS
    rm -f /run/in /run/out; mkfifo /run/in /run/out
    qemu-io --image-opts "driver=raw,file.driver=host_device,file.filename=$1,cache.direct=on,$2" </run/in >/run/out 2>&1 &
    exec 7>/run/in 8</run/out
}
stop_qemu() { exec 7>&- 8<&-; wait; }
# ask COMMAND...: runs the commands in that QEMU, and prints their errors
ask() {
    local command line
    for command; do
        echo "$command" >&7
        while read -r -t 100 -u 8 line || { echo "no answer to: $command"; return 1; }; do
            [[ $line != *failed* ]] || echo "$command: $line"
            [[ $line != *ops/sec* && $line != *failed:* ]] || break
        done
    done
}
NO_ERROR='^ \[0\]'

# through_qemu ENGINE reads|writes
through_qemu() {
    local file=/mnt/h1/$1-$2 mode=--bypass-writes options=detect-zeroes=on,discard=ignore discard=0 device before
    [ "$2" = writes ] || mode=--direct options=detect-zeroes=unmap,discard=unmap discard=1
    echo "        aio=$1, $options, luna attach $mode"
    tr '\0' '\1' </dev/zero | head -c 16M >"$file"
    device=$(luna attach --lock none $mode "$file") before=$(abilities "$device")
    is "the new device" "^discard $discard, write-zeroes 0, write back" echo "$before"
    start_qemu "$device" "file.aio=$1,$options,file.${options/,/,file.}"
    is "  is read and written" "$NO_ERROR" ask 'read -P 1 0 4k' 'write -P 2 0 4k'
    is "FUSE bypass, without holes" "\[0\]" direct "$device"
    is "  has the same abilities" "^$before " abilities "$device"
    is "  is read and written" "$NO_ERROR" ask 'read -P 2 0 4k' 'write -f -P 3 4k 4k' 'read -P 3 4k 4k'
    is "  a burst of discards" "$NO_ERROR" ask 'discard 4M 8M'
    is "  frees the space of the volume, or is ignored" "^$((16 - 8 * discard)) " mib "$file"
    ((discard)) || is "  and then changes nothing" "$NO_ERROR" ask 'read -P 1 4M 8M'
    truncate -s 64M "$file"; luna attach --lock none "$file" >/dev/null; luna snapshot "$file" --name s >/dev/null
    is "after growth and a snapshot" "^$before " abilities "$device"
    is "  and with FUSE bypass again" "\[0\]" direct "$device"
    is "  the abilities are the same" "^$before " abilities "$device"
    is "  shared blocks are read and written" "$NO_ERROR" ask 'read -P 3 4k 4k' 'write -P 4 4k 4k' 'read -P 4 4k 4k'
    stop_qemu
    before=$(stat -c %b "$file")
    start_qemu "$device" "file.aio=$1,$options"
    is "zeros into holes" "$NO_ERROR" ask 'write -z -u 32M 4M' 'write -z 40M 4M' 'write -P 0 48M 1M' 'read -P 0 32M 1M'
    is "  take no space" "^$before " stat -c %b "$file"
    stop_qemu
    is "detach" "\[0\]" luna detach "$file"
    rm "$file" "$file@s"
}
IFS=, read -ra engines <<<"${SAN_engines:-io_uring,native,threads}"
for engine in "${engines[@]}"; do through_qemu "$engine" writes; through_qemu "$engine" reads; done

# QEMU pauses a guest only for ENOSPC.
mkdir /mnt/h1/small; luna quota /mnt/h1/small --size 4M >/dev/null
truncate -s 64M /mnt/h1/small/disk; device=$(luna attach --lock none --bypass-writes /mnt/h1/small/disk)
start_qemu "$device" "file.aio=${engines[0]},detect-zeroes=on,file.detect-zeroes=on"
is "a full directory is ENOSPC" "No space left" ask 'write -P 1 0 8M'
is "  and zeros need no space" "$NO_ERROR" ask 'write -P 0 32M 1M'
stop_qemu
finish
