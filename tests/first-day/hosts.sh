# shellcheck shell=bash
# What both kinds of hosts have in common: their identity, the login with ssh, and waiting.
#
# containers.sh and emulated.sh each define start_storage, connect_to_storage, power_on, is_powered, cut_power, check_platform, adapt_command,
# rediscover, restore_array, host_seconds, POLL_SECONDS, the time limit COMMAND_SECONDS, and UNAVOIDABLE_FINDING, which matches what `luna doctor` may say anyway.

HOSTS=(hosta hostb)
declare -A HOST_NUMBER=([hosta]=1 [hostb]=2 [array]=20)
# The network namespace has no route to any other network.
LAN=192.0.2
# tests/contain.sh makes /run/luna private, so not even the mount point stays behind.
work=/run/luna/first-day

fail() {
    echo "FAILED: $*"
    exit 1
}

# wait_until SECONDS WHAT COMMAND... counts the seconds on the clock of the hosts.
wait_until() {
    local deadline=$(($(host_seconds) + $1)) output
    until output=$("${@:3}" 2>&1); do
        [ "$(host_seconds)" -lt $deadline ] || fail "waited in vain until $2"$'\n'"$output"
        sleep "$POLL_SECONDS"
    done
}

create_site() {
    mkdir "$work"
    mount -t tmpfs -o size=16G,mode=755 first-day "$work"
    export TMPDIR=$work
    ssh-keygen -q -t ed25519 -N '' -C first-day -f "$work/key"
    echo "* $(<"$1/etc/ssh/ssh_host_ed25519_key.pub")" >"$work/known_hosts"
    cat >"$work/ssh_config" <<END
Host hosta
    HostName $LAN.${HOST_NUMBER[hosta]}
Host hostb
    HostName $LAN.${HOST_NUMBER[hostb]}
Host *
    User root
    IdentityFile $work/key
    IdentitiesOnly yes
    UserKnownHostsFile $work/known_hosts
    BatchMode yes
    LogLevel error
    KexAlgorithms curve25519-sha256
    ConnectTimeout $((COMMAND_SECONDS / 10))
    ControlPath $work/%n.ssh
END
    ip link set lo up
    ip link add lan up type bridge
    ip address add $LAN.254/24 dev lan
}

# write_identity HOST DIR: what Debian's installer and the administrator have given the host before its first day with Luna.
write_identity() {
    local host
    mkdir -p "$2"/{etc,mnt/backup}
    install -d -m 700 "$2/root" "$2/root/.ssh"
    echo "$1" >"$2/etc/hostname"
    tr -d - </proc/sys/kernel/random/uuid >"$2/etc/machine-id"
    echo '127.0.0.1 localhost' >"$2/etc/hosts"
    for host in "${HOSTS[@]}"; do echo "$LAN.${HOST_NUMBER[$host]} $host"; done >>"$2/etc/hosts"
    : >"$2/etc/resolv.conf"
    install -m 600 "$work/key" "$2/root/.ssh/id_ed25519"
    install -m 600 "$work/key.pub" "$2/root/.ssh/authorized_keys"
    install -m 600 "$work/known_hosts" "$2/root/.ssh/"
    cp "$work"/downloads/* "$2/root/"
}

# mask_units DIR UNIT...
mask_units() {
    local unit
    mkdir -p "$1/etc/systemd/system"
    for unit in "${@:2}"; do ln -sf /dev/null "$1/etc/systemd/system/$unit"; done
}

connect() { timeout --foreground "$COMMAND_SECONDS" ssh -F "$work/ssh_config" "$@"; }

# on HOST COMMAND
on() { connect -n "$1" "$2"; }

# must HOST COMMAND
must() {
    local output
    output=$(on "$1" "$2" 2>&1) || fail "on $1: $2"$'\n'"$output"
}

# type_on HOST COMMAND runs the command on a terminal, shows its output, and answers its questions with "y".
type_on() {
    local character line='' from_host to_host session
    echo "$1# $2"
    mkfifo "$work/keyboard" "$work/screen"
    connect -tt "$1" "export NO_COLOR=1 PAGER=cat DEBIAN_FRONTEND=teletype; $2" <"$work/keyboard" >"$work/screen" 2>&1 &
    session=$!
    exec {to_host}>"$work/keyboard" {from_host}<"$work/screen"
    rm "$work/keyboard" "$work/screen"
    while IFS= read -r -N 1 -u "$from_host" character; do
        case $character in
        $'\n')
            # Of a progress indicator, only the last state is shown.
            line=${line%"${line##*[!$'\r']}"}
            echo "    ${line##*$'\r'}"
            line=
            ;;
        *)
            line+=$character
            if [[ ${line,,} = *'[y/n] ' ]]; then echo y >&"$to_host"; fi
            ;;
        esac
    done
    exec {to_host}>&- {from_host}<&-
    wait $session || fail "on $1, '$2' has exited with $?"
}

# All commands share one connection, because a login is expensive on an emulated host.
log_in() { ssh -F "$work/ssh_config" -M -N -f "$1" </dev/null >/dev/null 2>&1; }

log_out() { ssh -F "$work/ssh_config" -O exit "$1" 2>/dev/null || true; }

has_booted() { [[ $(on "$1" 'systemctl is-system-running') =~ ^(running|degraded)$ ]]; }

wait_for_boot() {
    wait_until 240 "$1 accepts logins" log_in "$1"
    wait_until 240 "$1 has booted" has_booted "$1"
}

is_off() { ! is_powered "$1"; }

# The boot is a new one for the rig, so that it can give the host a new boot ID.
shut_down() {
    on "$1" 'systemctl reboot' >/dev/null 2>&1 || true
    log_out "$1"
    wait_until 300 "$1 has shut down" is_off "$1"
}
