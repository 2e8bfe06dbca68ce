# shellcheck shell=bash
# The functions that the checks are written with: steps with a time limit, two Luna hosts, and guests.
#
# A host is a mount namespace with its own Luna daemon, /srv/vms and /run/luna. xl runs hotplug scripts and QEMU in the namespace in which
# it was started, so a guest uses the mount of its host. The hosts share the kernel, the hypervisor and XenStore.
LUN=nbd://127.0.0.1/vms
VMS=/srv/vms
MAX_STEP_S=60

# Does not access a mount, which may hang.
give_up() {
    echo "FAILED  $1"
    tail -n 20 /tmp/step /out/*.log /out/xen/xen-hotplug.log /out/xen/console/*
    ps -eo pid,stat,wchan:24,args --forest >/out/processes
    timeout 20 xenstore-ls -f >/out/xenstore
    timeout 20 xl list
    exit 1
}

# run WHAT COMMAND...: sets `status` and `output`. timeout(1) would not do, because a process that waits for a mount can ignore SIGKILL.
run() {
    local what=$1 command timer first
    shift
    rm -f /tmp/step
    "$@" &>/tmp/step &
    command=$!
    sleep $MAX_STEP_S &
    timer=$!
    wait -n -p first $command $timer
    status=$?
    [ "$first" = $command ] || give_up "$what: '$*' has not ended after $MAX_STEP_S s"
    kill $timer
    output=$(</tmp/step)
    printf '$ %s\n%s\n[%s]\n' "$*" "$output" "$status at $SECONDS s" >>/out/steps
}

# must COMMAND...: a step that only prepares a check.
must() {
    run "a preparation" "$@"
    [ $status = 0 ] || give_up "'$*' has exited with status $status"
}

# check WHAT COMMAND...
check() {
    run "$@"
    [ $status = 0 ] || give_up "$1"
    echo "ok      $1"
}

# refused WHAT PATTERN COMMAND...: the command must fail for the reason that the regular expression describes.
refused() {
    run "$1" "${@:3}"
    [[ $status != 0 && $output =~ $2 ]] || give_up "$1"
    echo "ok      $1"
}

eventually() { until "$@"; do sleep 1; done; }

add_host() {
    mkdir -p /run/hosts /run/luna $VMS
    touch "/run/hosts/$1"
    unshare --mount="/run/hosts/$1" mount -t tmpfs luna /run/luna
}

# on HOST COMMAND...
on() { nsenter --mount="/run/hosts/$1" "${@:2}"; }

# mount_volume HOST [ON_EVICT]
mount_volume() {
    on "$1" luna mount $LUN $VMS --name "$1" --listen 127.0.0.1:0 -o "log=/out/$1.log,on_evict=${2:-/usr/libexec/luna/stop-vms}"
}

# Whether that program has finished since the last mount of this host.
has_run_on_evict() { grep 'the on_evict program' "/out/$1.log" | tail -n 1 | grep -q 'has finished'; }

# signal_daemon SIGNAL HOST
signal_daemon() { kill "-$1" "$(pgrep -o -f "luna mount .*--name $2 ")"; }

# define NAME DISK: writes the configuration /tmp/NAME.cfg.
define() {
    cat >"/tmp/$1.cfg" <<EOF
name = "$1"
memory = 128
kernel = "/xen-test/vmlinux"
ramdisk = "/xen-test/guest.cpio"
extra = "console=hvc0 quiet mitigations=off init_on_alloc=0 audit=0 cryptomgr.notests rodata=off"
disk = [ "vdev=xvda,$2" ]
EOF
}

# start HOST NAME
start() {
    rm -f "/out/xen/console/guest-$2"{,--incoming}.log
    on "$1" xl create "/tmp/$2.cfg"
}

# save HOST NAME: the commands of the guide.
save() {
    on "$1" bash -o pipefail -c "xl save -p $2 /dev/stdout | dd of=$VMS/$2.saved bs=1M iflag=fullblock conv=fsync && xl destroy $2"
}

# migrate NAME FROM TO: nsenter takes the place of ssh.
migrate() { on "$2" xl migrate -s '' "$1" "nsenter --target 1 --mount nsenter --mount=/run/hosts/$3 xl migrate-receive"; }

# read_console NAME: sets `found`, `flushed` and `verified` to the highest number that the guest has printed with that word, and `error`.
# It starts no process, which is slow in an emulated dom0. The destination of a migration keeps the log of its first name.
read_console() {
    local log word number
    found=0 flushed=0 verified=0 error=
    for log in "/out/xen/console/guest-$1"{,--incoming}.log; do
        [ -e "$log" ] || continue
        while IFS=$' \r' read -r word number; do
            case $word in
            found | flushed | verified) [[ $number =~ ^[0-9]+$ ]] && ((number > ${!word})) && printf -v "$word" %s "$number" ;;
            ERROR) error=$number ;;
            esac
        done <"$log"
    done
    return 0
}

# Waits until the guest has flushed new records, and has then read all of its records again.
keeps_writing() {
    read_console "$1"
    local before=$flushed
    while [ -z "$error" ] && ((verified <= before + 1)); do
        sleep 1
        read_console "$1"
    done
    echo "found $found, flushed $flushed, verified $verified; $error"
    [ -z "$error" ]
}

# reports NAME PATTERN: waits for the error of the guest, which must match.
reports() {
    while read_console "$1" && [ -z "$error" ]; do sleep 1; done
    echo "$error"
    [[ $error =~ $2 ]]
}

# has_records HOST IMAGE COUNT: at least so many.
has_records() {
    local result
    result=$(on "$1" records "$2")
    echo "$result"
    (($3 > 0)) && [[ $result =~ ^intact\ ([0-9]+)$ ]] && ((BASH_REMATCH[1] >= $3))
}

# backend NAME KEY: a property of the guest's disk in blkback.
backend() { xenstore-read "/local/domain/0/backend/vbd/$(xl domid "$1")/51712/$2"; }

is_gone() { ! xl domid "$1"; }
