#!/bin/bash
# `luna demo` on a kernel with device-mapper: its machine runs from attached disks, and no device is left, also after Ctrl-C or an error.
# The demo brings its own LUN. Its machine is the writer process: QEMU needs minutes to boot in this guest.
#   san.sh run -n 1 -s 8G cases/demo.sh
# shellcheck disable=SC1091,SC2317
. check
. disks
DIR=/run/demo TOLD=/out/demo
# A script starts its background jobs with SIGINT ignored, and luna keeps that.
start() { env --default-signal=INT luna demo --dir $DIR --no-vm >$TOLD 2>&1 & demo=$!; }
# after STEP: waits until the demo has printed that step
after() { until grep -q "^ *$1/" $TOLD; do kill -0 "$demo" || return; sleep 0.5; done; }
# machine_has_device: whether a machine has an attached disk open
machine_has_device() {
    local p fd device
    for p in $(pgrep -P "$demo" -f demo-writer); do
        for fd in /proc/"$p"/fd/*; do
            for device in /dev/mapper/luna-*; do [ ! "$fd" -ef "$device" ] || return 0; done
        done
    done
    return 1
}
# ended WHAT WANTED: waits for the demo, and checks its last lines and what it has left
ended() {
    wait "$demo"; echo "status $?" >>$TOLD
    sed 's/^/        /' $TOLD
    is "$1" "$2" tail -n 4 $TOLD
    is "  no device is left" "\[0\]" soon no_device
    is "  no mount is left" "\[1\]" grep $DIR /proc/mounts
    is "  no file is left" "^ \[0\]" ls -A $DIR
}

start; after 8
is "the machine has a device open" "\[0\]" soon machine_has_device
ended "the demo works" "All steps passed.*status 0"
is "  it says that requests go through Luna, and why" "still goes through FUSE.*fencing method" cat $TOLD
is "  the machine has migrated to a second device" "\[0\]" grep 'on host-c, from /dev/mapper/luna-.*-[0-9]*-2$' $TOLD
is "  the rollback has waited for the close" "\[0\]" grep "rollback is refused" $TOLD
is "  the clones have run from devices" "^2 " grep -c '^ *host-[ab], from /dev/mapper/luna-' $TOLD

start; after 9
is "the machine has a device open" "\[0\]" soon machine_has_device
kill -INT "$demo"
ended "Ctrl-C ends the demo" "interrupted.*status 1"

# Step 11 replaces the daemon of this host, and this kernel skips step 12. The demo must not get to step 14, which ends the machine.
start; after 12
kill -STOP "$demo"
is "the machine has a device open" "\[0\]" soon machine_has_device
is "its daemon is killed" "\[0\]" pkill -KILL -f "mount --daemon .*$DIR/host-c"
kill -CONT "$demo"
ended "the demo fails if the host of the machine is killed" "step 1[34] of.*status 1"
exit "${failed:?}"
