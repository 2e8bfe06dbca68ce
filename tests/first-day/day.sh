#!/bin/bash
# The steps of the first day, and what must hold after each. run.sh calls this in new namespaces.
#
#   day.sh containers|emulated CACHE CGROUP [--hold]
#
# Every time limit only ends a run that has already failed. No check depends on how long a step takes.
set -euo pipefail
# shellcheck disable=SC2034 # The rigs use these.
rig=$1 cache=$2 cgroup=$3 hold=$4
root=$cache/root
umask 022
. tests/first-day/hosts.sh
case $rig in
containers) . tests/first-day/containers.sh ;;
emulated) . tests/first-day/emulated.sh ;;
esac
PAGE=docs/first-cluster.md
VOLUME=/srv/vms
IMAGE=$VOLUME/vm1.raw
# The part of the guest's journal (guest.S) that is known to be flushed.
flushed=

step() { echo "== $* (after $SECONDS s)"; }

describe_hosts() {
    local host
    for host in "${HOSTS[@]}"; do
        echo "== the state of $host"
        timeout $((COMMAND_SECONDS / 5)) ssh -F "$work/ssh_config" -n "$host" "journalctl --boot --no-pager --no-hostname --lines 120; systemctl --failed
            virsh list --all; luna status; luna ha $VOLUME; luna protect $VOLUME; luna doctor" 2>&1 || true
    done
    tail -n 30 "$work"/*.log || true
}

finish() {
    [ $? != 0 ] || return 0
    describe_hosts
    if [ -n "$hold" ]; then
        echo "== holding the hosts; log in with: nsenter --all --target \$(pgrep -nf first-day/day.sh) ssh -F $work/ssh_config hosta"
        sleep infinity
    fi
}

# The files that the administrator has brought along: the package, an installed system, and the domain of the page.
prepare_downloads() {
    mkdir "$work/downloads"
    DPKG_DEB_COMPRESSOR_TYPE=none integrations/debian/package.sh "$LUNA_BIN" "$work/packages" >/dev/null
    mv "$work"/packages/luna_*.deb "$work/downloads/"
    as --32 -o "$work/guest.o" tests/first-day/guest.S
    ld -m elf_i386 -Ttext 0x7c00 --oformat binary -o "$work/downloads/installed.raw" "$work/guest.o"
    sed -n '/^<domain/,/^<\/domain>/p' $PAGE | sed "s/type='kvm'/type='qemu'/; s/>1024</>32</" >"$work/downloads/vm1.xml"
}

# Prints "HOST COMMAND" for each line of the page's blocks that name a host or "all". Each block runs on one host after the other.
commands_of_page() {
    awk -v hosts="${HOSTS[*]}" '
        $1 == "```" && is_block {
            for (h = 1; h <= host_count; h++) for (l = 1; l <= line_count; l++) print targets[h], lines[l]
            is_block = 0
        }
        is_block && NF && $1 !~ /^#/ { sub(/^ +/, ""); lines[++line_count] = $0 }
        $1 == "```sh" && NF == 2 && $2 != "untested" {
            is_block = 1
            line_count = 0
            host_count = split($2 == "all" ? hosts : $2, targets)
        }' $PAGE | adapt_command
}

follow_page() {
    local commands command expected
    mapfile -t commands < <(commands_of_page)
    for expected in 'apt install' 'luna mkfs' 'luna setup' 'luna ha' 'luna protect'; do
        [[ ${commands[*]} = *"hosta $expected "* ]] || fail "$PAGE no longer runs '$expected' on hosta"
    done
    for command in "${commands[@]}"; do type_on "${command%% *}" "${command#* }"; done
}

# follow_section HOST HEADING: types the section's blocks that name no host, because checks must run between them. The image is made smaller.
follow_section() {
    local commands command
    mapfile -t commands < <(awk -v heading="## $2" '
        /^## / { is_section = $0 == heading }
        /^```/ { is_block = is_section && $0 == "```sh"; next }
        is_block { sub(/ 20G /, " 1G "); print }' $PAGE)
    [ ${#commands[@]} != 0 ] || fail "$PAGE has no commands in the section '$2'"
    for command in "${commands[@]}"; do type_on "$1" "$command"; done
}

# A file that was replaced by an equal one has a new inode number and change time.
configuration_of() { on "$1" "find /etc ! -type d -printf '%p %i %C@\n' | sort; systemctl show --property InvocationID luna-ha luna-notify luna-protect srv-vms.mount"; }

check_second_setup() {
    local setup before answer
    setup=$(commands_of_page | sed -n "s/^$1 \(luna setup [^#]*\).*/\1/p" | sed -n 1p)
    before=$(configuration_of "$1")
    answer=$(on "$1" "$setup --yes" 2>&1) || fail "the second setup of $1 has failed: $answer"
    [[ $answer = *"Nothing to change"* ]] || fail "the second setup of $1 has found something to change: $answer"
    answer=$(on "$1" "$setup --yes --json") || fail "the setup of $1 has failed with --json: $answer"
    python3 -c 'import json, sys; report = json.load(sys.stdin); sys.exit(any(report[key] for key in ("changed", "changes", "conflicts")))' \
        <<<"$answer" || fail "the setup of $1 reports changes or conflicts: $answer"
    must "$1" 'journalctl --identifier luna-setup | grep "done: /etc/fstab: + .*resume=auto"'
    diff <(echo "$before") <(configuration_of "$1") || fail "the second setup of $1 has changed the above"
}

says() {
    local answer
    answer=$(on "$1" "$2" 2>&1) && [[ $answer =~ $3 ]] && return
    echo "$answer"
    return 1
}

# doctor_is_content HOST EXPECTED: there is no finding, or each one matches this expression.
doctor_is_content() {
    local answer
    answer=$(on "$1" 'luna doctor' 2>&1 | grep -v '^ok  *resume: ') && [[ $answer =~ ^[0-9]+\ checks,\ no\ problems\ found ]] && return
    echo "$answer"
    [ -n "$2" ] && ! grep -qvE "$2" <<<"$answer"
}

# The doctor also reports each problem of `luna status`.
wait_for_health() {
    local host
    for host in "${HOSTS[@]}"; do
        wait_until 180 "$host is in the cluster" says "$host" 'luna status || true' '^[A-Z]+: vms, 2 hosts'
        wait_until 180 "HA is ready on $host" says "$host" "luna ha $VOLUME || true" 'hosta: ready.*hostb: ready|hostb: ready.*hosta: ready'
        wait_until 180 "the doctor has no complaint on $host" doctor_is_content "$host" "$UNAVOIDABLE_FINDING"
        must "$host" 'systemctl is-active firewalld && systemctl is-active luna-ha && systemctl is-active luna-protect && systemctl is-active luna-notify'
        must "$host" 'systemctl is-system-running || ! systemctl --failed'
    done
}

read_journal() { on "$1" "dd if=$IMAGE iflag=skip_bytes,count_bytes skip=512 count=32K bs=32K status=none" | tr -d '\0'; }

count_guests() { on "$1" 'pgrep --count --full "^/usr/bin/qemu-system-x86_64 -name guest=vm1,"' || true; }

# has_written HOST MORE_THAN LETTER
has_written() {
    local journal
    journal=$(read_journal "$1")
    echo "the journal is '$journal'"
    [ ${#journal} -gt "$2" ] && [[ ! ${journal: -1} < $3 ]]
}

# Reading on another host would make this one flush. The last letter may still be in flight.
note_flushed_writes() {
    local journal
    journal=$(read_journal "$1")
    [[ $journal = "$flushed"* ]] || fail "flushed writes are lost: the journal was '$flushed', and is now '$journal'"
    flushed=${journal%?}
}

# check_guest HOST LETTER: the guest writes on this host alone, in the boot with this letter, and has lost nothing.
check_guest() {
    local host
    wait_until 240 "the guest runs on $1" says "$1" 'virsh domstate vm1' '^running'
    note_flushed_writes "$1"
    wait_until 120 "the guest writes on $1" has_written "$1" $((${#flushed} + 3)) "$2"
    wait_until 120 "the guest goes on writing on $1" has_written "$1" $(($(read_journal "$1" | wc -c) + 1)) "$2"
    note_flushed_writes "$1"
    [ "${flushed: -1}" = "$2" ] || fail "the guest has booted more often than expected: its journal is '$flushed', and should end in '$2'"
    [ "$(count_guests "$1")" = 1 ] || fail "$1 does not have exactly one QEMU process for the guest"
    for host in "${HOSTS[@]}"; do
        if [ "$host" != "$1" ] && is_powered "$host" && [ "$(count_guests "$host")" != 0 ]; then fail "the guest also runs on $host"; fi
    done
    check_platform "$1"
}

restore_backup() {
    local backed_up=$flushed at_loss restored
    # The service may be making its daily backup just now.
    wait_until 120 "a new backup has been made" on hosta "luna backup run $VOLUME/vm1 --to /mnt/backup"
    must hosta 'virsh destroy vm1'
    at_loss=$(read_journal hosta)
    must hosta "virsh undefine vm1 && rm $IMAGE"
    type_on hostb 'luna backup verify /mnt/backup'
    type_on hosta 'luna backup restore /mnt/backup vm1 --replace --register'
    restored=$(read_journal hosta)
    [[ $restored = "$backed_up"* && $at_loss = "$restored"* ]] ||
        fail "the restored journal is '$restored', but it was '$backed_up' before the backup, and '$at_loss' after it"
    flushed=$restored
    type_on hosta 'virsh start vm1'
}

# crash_daemon HOST LETTER
crash_daemon() {
    local qemu='pgrep --full "^/usr/bin/qemu-system-x86_64 -name guest=vm1,"' before
    if ! on "$1" "luna setup $(adapt_command <<<LABEL=vms) $VOLUME --dry-run --json" | grep -q '"kernel_can_resume": true'; then
        echo "resume=auto is off with this kernel, so the mount gets the option resume until the next boot"
        type_on "$1" "luna restart $VOLUME -o resume"
    fi
    before=$(on "$1" "$qemu")
    note_flushed_writes "$1"
    must "$1" "pkill -KILL --full -- '--successor\$'"
    wait_until 60 "$1 has resumed" says "$1" 'luna status' 'resumed .* files continued'
    check_guest "$1" "$2"
    [ "$(on "$1" "$qemu")" = "$before" ] || fail "the guest has lost its process"
}

# The host boots while it cannot reach the array, whose controllers then start one after the other.
boot_before_array() {
    power_on "$1" without-array
    wait_until 240 "$1 accepts logins" log_in "$1"
    wait_until 240 "the first login of $1 has failed" on "$1" 'systemctl is-active remote-fs.target'
    wait_until 60 "$1 says that it waits" says "$1" 'luna status || true' '^STOPPED: .*libvirt and all its VMs wait.*systemctl stop luna-wait@srv-vms'
    must "$1" "! touch $VOLUME/stray.raw && ! systemctl is-active libvirtd"
    restore_array "$1"
    wait_for_boot "$1"
}

# reboot_host HOST OTHER_HOST LETTER
reboot_host() {
    note_flushed_writes "$1"
    shut_down "$1"
    check_guest "$2" "$3"
    power_on "$1"
    wait_for_boot "$1"
    must "$1" 'journalctl --boot -1 --identifier luna | grep "left the volume"'
    must "$1" '! journalctl --boot -1 | grep -E "Failed unmounting.*srv.vms|ordering cycle|luna.*Failed with result"'
    wait_for_health
    check_guest "$2" "$3"
}

[ -e $PAGE ] || fail "$PAGE does not exist"
step "two new hosts boot"
create_site "$root"
trap finish EXIT
prepare_downloads
start_storage
for host in "${HOSTS[@]}"; do power_on "$host"; done
for host in "${HOSTS[@]}"; do wait_for_boot "$host"; done
connect_to_storage

step "the commands of $PAGE"
follow_page
wait_for_health
for host in "${HOSTS[@]}"; do
    wait_until 120 "root has the test message of $host" on "$host" "grep 'Subject: Luna vms on $host: This is a test' /var/mail/root"
done

step "a VM starts, and gets a backup"
follow_section hosta 'Create a VM'
check_guest hosta a
wait_until 420 "the service has protected the VM" says hostb "luna protect $VOLUME" $'VMs +1 protected.*\nvm1 +vm1 [^\n]* protected'

step "a second setup changes nothing"
for host in "${HOSTS[@]}"; do check_second_setup "$host"; done
check_guest hosta a

step "the VM is deleted, and restored"
restore_backup
check_guest hosta b

step "the VM migrates"
follow_section hosta 'Migrate it'
check_guest hostb b
wait_for_health

step "the daemon of hostb crashes"
crash_daemon hostb b

step "hostb reboots"
rediscover hostb
reboot_host hostb hosta c
check_second_setup hostb

step "hosta reboots"
reboot_host hosta hostb d

step "hostb loses power"
note_flushed_writes hostb
cut_power hostb
cut_at=$(host_seconds)
log_out hostb
wait_until 60 "hostb is off" is_off hostb
wait_until 240 "the guest runs on hosta" says hosta 'virsh domstate vm1' '^running'
wait_until 120 "the guest writes on hosta" has_written hosta ${#flushed} e
echo "the guest writes again $(($(host_seconds) - cut_at)) s after the power loss"
check_guest hosta e

step "hostb returns before its array"
boot_before_array hostb
wait_for_health
wait_until 120 "hostb has removed its outdated definition" on hostb 'virsh list --all && ! virsh dominfo vm1'
check_guest hosta e
if [ "$rig" = emulated ]; then
    step "the multipath map of hostb gets another name"
    rename_map hostb
    wait_for_health

    step "hostb has lost its multipath map, and is set up again"
    remove_map hostb
    type_on hostb "luna setup LABEL=vms $VOLUME"
    wait_for_health
    check_platform hosta
fi
step "all is well"
