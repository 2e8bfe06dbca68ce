#!/bin/sh
# Writes numbered records to a block device, and exits at the first I/O error, lost write or write by somebody else.
#
#   writer DEVICE
#
# Block 0 holds the number of the last record, and the next blocks are a ring of records. A new writer verifies and continues those of the last.
set -eu
RING_BLOCKS=16
device=$1

read_block() {
    dd if="$device" bs=4096 skip="$1" count=1 iflag=direct status=none | tr -d '\0'
}

write_block() {
    echo "$2" | dd of="$device" bs=4096 seek="$1" conv=sync,notrunc,fsync oflag=direct status=none
}

verify_block() {
    found=$(read_block "$1")
    if [ "$found" != "$2" ]; then
        echo "FAILED: block $1 contains '$found' instead of '$2'"
        exit 1
    fi
}

trap 'exit 0' TERM
number=$(read_block 0)
echo "starting after record ${number:=0}"
while :; do
    number=$((number + 1))
    write_block $((1 + number % RING_BLOCKS)) $number
    write_block 0 $number
    sleep 0.2
    verify_block 0 $number
    oldest=$((number - RING_BLOCKS + 1))
    [ $oldest -lt 1 ] || verify_block $((1 + oldest % RING_BLOCKS)) $oldest
done
