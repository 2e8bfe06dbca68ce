# shellcheck shell=bash
# The functions that the checks are written with: steps with a time limit, two Luna hosts, and guests.
#
# A host is a mount namespace with its own Luna daemon, /srv/vms and /run/luna. xl runs hotplug scripts and QEMU in the namespace in which
# it was started, so a guest uses the mount of its host. The hosts share the kernel, the hypervisor and XenStore.
LUN=nbd://127.0.0.1/vms
VMS=/srv/vms
MAX_STEP_S=180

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
    printf '$ %s\n%s\n[%s]\n' "$*" "$output" $status >>/out/steps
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

eventually() { until "$@"; do sleep 0.5; done; }

add_host() {
    mkdir -p /run/hosts /run/luna $VMS
    touch "/run/hosts/$1"
    unshare --mount="/run/hosts/$1" mount -t tmpfs luna /run/luna
}

# on HOST COMMAND...
on() { nsenter --mount="/run/hosts/$1" "${@:2}"; }

# mount_volume HOST [OPTION...]
mount_volume() { on "$1" luna mount $LUN $VMS --name "$1" --listen 127.0.0.1:0 -o "log=/out/$1.log" "${@:2}"; }

# signal_daemon SIGNAL HOST
signal_daemon() { kill "-$1" "$(pgrep -o -f "luna mount .*--name $2 ")"; }

# define NAME DISK: writes the configuration /tmp/NAME.cfg.
define() {
    cat >"/tmp/$1.cfg" <<EOF
name = "$1"
memory = 128
kernel = "/xen-test/vmlinux"
ramdisk = "/xen-test/guest.cpio"
extra = "console=hvc0 quiet mitigations=off init_on_alloc=0 audit=0 cryptomgr.notests"
disk = [ "vdev=xvda,$2" ]
EOF
}

# start HOST NAME
start() {
    rm -f "/out/xen/console/guest-$2.log"
    on "$1" xl create "/tmp/$2.cfg"
}

# save HOST NAME: the commands of the guide.
save() {
    on "$1" bash -o pipefail -c "xl save -p $2 /dev/stdout | dd of=$VMS/$2.saved bs=1M iflag=fullblock conv=fsync && xl destroy $2"
}

# migrate NAME FROM TO: nsenter takes the place of ssh.
migrate() { on "$2" xl migrate -s '' "$1" "nsenter --target 1 --mount nsenter --mount=/run/hosts/$3 xl migrate-receive"; }

# The destination of a migration keeps the log of its first name.
console() { cat "/out/xen/console/guest-$1"{,--incoming}.log 2>/dev/null | tr -d '\r'; }

# highest WORD NAME: the highest number that the guest has printed after this word, or 0.
highest() { console "$2" | awk -v word="$1" '$1 == word && $2 > highest { highest = $2 } END { print highest + 0 }'; }

# Waits until the guest has flushed new records, and has then read all of its records again.
keeps_writing() {
    local before
    before=$(highest flushed "$1")
    until (($(highest verified "$1") > before + 1)); do
        ! console "$1" | grep ERROR || return 1
        sleep 0.5
    done
}

# reports NAME PATTERN: waits for the first error of the guest, which must match.
reports() {
    until console "$1" | grep ^ERROR; do sleep 0.5; done
    console "$1" | grep -Eq "^ERROR $2"
}

# has_records HOST IMAGE COUNT: at least so many.
has_records() {
    local found
    found=$(on "$1" records "$2")
    echo "$found"
    (($3 > 0)) && [[ $found =~ ^intact\ ([0-9]+)$ ]] && ((BASH_REMATCH[1] >= $3))
}

# backend NAME KEY: a property of the guest's disk in blkback.
backend() { xenstore-read "/local/domain/0/backend/vbd/$(xl domid "$1")/51712/$2"; }

is_gone() { ! xl domid "$1"; }
