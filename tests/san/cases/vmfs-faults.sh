#!/bin/bash
# "What can go wrong" of docs/vmware.md. After each fault, the advice of the page must lead to a disk with all that the guest has written.
# guest/vmfs and guest/libvirt have more settings; the directory also has the patches of `lun`, and `two`, where web has a second disk.
#   SAN_vmfs=DIRECTORY SAN_parts=moves,killed_host san.sh run -n 2 -s 8G cases/vmfs-faults.sh
# shellcheck disable=SC1091,SC2016,SC2317
. check
. disks
. libvirt
. vmfs

# "Start over", and the steps 5 and 6
forget() {
    local host device
    for host in a b; do $host destroy web; $host undefine --nvram web; done >/dev/null 2>&1
    (cd /srv/vms && rm -f .web.vmfs web.xml {web,data}.{qcow2,raw,copy.xml} .{web,data}.qcow2.{switched,confirmed})
    for device in $(compgen -G '/dev/mapper/vmfs-*'); do must dmsetup remove --retry "$device"; done
}
fresh() { echo "== $1, at $SECONDS s"; forget; must step 5; must step 6; must works a; floor=0; }
# copy HOST OPTION...: step 7 with other last options
copy() { local command; command=$(block 7 "sh hosta"); on "$1" bash -c "${command% --wait*} ${*:2}"; }
# flushed: notes the last block that no fault may lose, in the first boot. QEMU flushes when it pauses.
flushed() { floor=$(sent a) && a suspend web && a resume web; }
# has BOOTS FILE: whether it is the whole disk after so many boots, with all blocks up to $floor
has() { local both; both=$(whole "$2") && echo "$both" && [ "${both% *}" = "$1" ] && ((${both#* } >= floor)); }
# defined BOOTS: the same for the disk that web.xml names
defined() {
    local file
    file=$(grep -m1 -oP "<source file='/srv/vms/\K[^']*" /mnt/h2/web.xml) && echo "$file" &&
        qemu-img convert -O raw "/mnt/h2/$file" /run/defined.raw && has "$1" /run/defined.raw
}
# ends HOST BOOTS: the machine after step 8
ends() {
    is "  the guest writes" "\[0\]$" works "$1"
    must "$1" destroy web
    is "  the disk is whole" "\[0\]$" has "$2" /mnt/h2/web.raw
    is "  two files are left" "^web.raw web.xml \[0\]" files /mnt/h2
    is "  and no device" "\[0\]$" soon no_view
}
# killed before|after suspend|pivot|resume [IMPORT...]: step 8, which is killed at its first such call of virsh
killed() {
    local import=("${@:3}")
    [ $# -gt 2 ] || import=("${IMPORT[@]}")
    KILL="$1 $2" PATH=/run/killer:$PATH "${import[@]}" --finish
}
make_killer() {
    mkdir /run/killer
    cat >/run/killer/virsh <<'END'
#!/bin/bash
call=$2
[ "$2" != blockjob ] || call=${5#--}
# QEMU ignores --bandwidth after the first round of a copy, so the test cannot slow that down
[ "$BEHIND$call" != 1raw ] || { /usr/bin/virsh "$@" | sed 's/end=/end=1/'; exit; }
[ "$KILL" != "before $call" ] || { kill -KILL $PPID; exit 1; }
/usr/bin/virsh "$@" || exit
[ "$KILL" != "after $call" ] || kill -KILL $PPID
END
    chmod +x /run/killer/virsh
}
paths() { local path; for path in "${OLD_PATHS[@]}"; do echo "$1" >"$path/device/state"; done; }
is_paused() { [[ $("$1" domstate web --reason) = "paused (I/O error)"* ]]; }
fill() {
    local bytes n=0
    mkdir /mnt/h2/full
    for ((bytes = 1 << 32; bytes >= 1 << 20; bytes /= 4)); do
        while fallocate -l "$bytes" "/mnt/h2/full/$((n += 1))"; do :; done
    done 2>/dev/null
}

moves() {
    local migrate=(migrate --live --persistent "${UNSAFE[@]}" web)
    fresh "a migration, and copies that fail"
    is "step 8 before step 7" "no copy to /srv/vms/web.raw is running.*virsh blockcopy.*\[1\]" step 8
    is "step 5 on the other host" "\[0\]$" step 5 b
    must flushed
    is "migration" "\[0\]$" a "${migrate[@]}" "$B" tcp://127.0.0.1
    is "  the guest writes" "\[0\]$" works b
    must copy b --bandwidth 1
    is "a migration during the copy" "block job.*\[1\]" b "${migrate[@]}" "$A" tcp://127.0.0.1
    is "step 8 during the copy" "is not complete yet.*\[1\]" step 8 b
    is "the copy is cancelled" "\[0\]$" b blockjob web /srv/vms/web.qcow2 --abort
    is "  the guest writes" "\[0\]$" works b
    is "  step 8 refuses" "no copy .* is running.*\[1\]" step 8 b

    fill
    is "the copy fails on a full volume" "\[1\]$" shown step 7 b
    is "  the machine is paused" "\[0\]$" soon is_paused b
    is "  step 8 refuses" "no copy .* is running.*\[1\]" step 8 b
    rm -r /mnt/h2/full
    is "  with space, it goes on" "\[0\]$" b resume web
    is "  the guest writes" "\[0\]$" works b
    is "step 7 again" "\[0\]$" step 7 b
    is "step 8 on the wrong host" "does not run from /srv/vms/web.qcow2 on this host.*\[1\]" step 8 a
    is "step 8" "on san, .*dmsetup remove vmfs-web-.*\[0\]$" step 8 b
    is "  twice" "already finished.*\[1\]" step 8 b
    is "  step 5 after it" "web.raw exists.*\[1\]" step 5 b
    ends b 1
    is "the old definition on the first host cannot start" "web.qcow2.*\[1\]" a start web
}

away() {
    local before
    fresh "the old LUN is away"
    paths offline
    sleep 10; before=$(sent a); sleep 50
    is "for a minute, the guest waits" "^$before \[0\]" sent a
    is "  and is not paused" "^running" a domstate web
    paths running
    is "  then it goes on" "\[0\]$" works a
    must dmsetup message old-lun 0 fail_if_no_path
    paths offline
    is "if multipath gives up, it is paused" "\[0\]$" soon is_paused a
    is "  and a copy fails" "\[1\]$" step 7
    paths running
    must dmsetup message old-lun 0 queue_if_no_path
    must get "$OLD"
    is "  it goes on when the LUN is back" "\[0\]$" a resume web
    must flushed
    is "step 7" "\[0\]$" step 7
    is "step 8" "\[0\]$" step 8
    ends a 1
}

pivot() {
    fresh "the user adds --pivot"
    must copy a --wait --pivot
    is "step 8 refuses" "has not verified that this copy is complete.*\[1\]" step 8
    must flushed
    is "  but not with --force" "no longer needs the old LUN.*\[0\]" "${IMPORT[@]}" --finish --force
    ends a 1
}

killed_command() {
    fresh "step 8 is killed again and again"
    must step 7
    is "a copy that stays behind is not taken" "web.raw is far behind.*\[1\]" env BEHIND=1 "PATH=/run/killer:$PATH" "${IMPORT[@]}" --finish
    is "  the guest writes" "\[0\]$" works a
    is "killed after the pause" "\[137\]" killed after suspend
    floor=$(sent a)
    is "killed before the switch" "\[137\]" killed before pivot
    is "  step 8 on the other host refuses" "is in use.*\[1\]" step 8 b
    is "  and the machine cannot start there" "is in use; run --finish on the host.*\[1\]" on b bash -c "$(block 5 'sh hosta') && $(block 6 'sh hosta')"
    must a blockjob web /srv/vms/web.qcow2 --abort
    is "  the copy is cancelled, so step 8 refuses" "no copy .* is running.*\[1\]" step 8
    is "  and the overlay has its name again" "\[0\]" test -e /srv/vms/web.qcow2
    must a resume web
    must step 7
    is "killed before the switch" "\[137\]" killed before pivot
    floor=$(sent a)
    is "killed after the switch" "\[137\]" killed after pivot
    is "step 8 ends, and says that the machine is paused" "'virsh resume web'.*no longer needs the old LUN.*\[0\]" "${IMPORT[@]}" --finish
    must a resume web
    ends a 1
}

# crash FILE: the first host fails. The second one must go on with FILE.
crash() {
    local daemon
    daemon=$(pgrep -f 'mount --daemon /dev/san/h1 ')
    kill -KILL "$(</run/a.pid)" "$(</run/a-log.pid)" "$(pgrep -f "guard $daemon ")" "$daemon" "$(</run/libvirt/qemu/web.pid)"
    must umount -il /srv/vms
    rm /run/libvirt/qemu/web.*
    must soon dmsetup remove "$(view)"
    is "step 5 on the other host" "ready after.*\[0\]$" on b "${IMPORT[@]}" --start-now --network br0
    is "  the definition names $1, which is whole" "^$1.*\[0\]$" defined 1
    is "step 6" "\[0\]$" step 6 b
    must works b
    [ "$1" = web.raw ] || is "step 7" "\[0\]$" step 7 b
    is "step 8" "no longer needs the old LUN.*\[0\]$" on b "${IMPORT[@]}" --finish
    ends b 2
    must timeout 90 luna mount /dev/san/h1 /srv/vms --name h1
    start_a
    [ "$(a dumpxml web | grep -c web.qcow2)" = 0 ] || is "the first host is back, and cannot start the overlay" "web.qcow2.*\[1\]" a start web
}
killed_host() {
    fresh "the host fails during the copy"
    must copy a --bandwidth 1
    must works a; must flushed
    crash web.qcow2
    fresh "the host fails after the copy"
    must step 7
    must works a; must flushed
    crash web.qcow2
}
killed_switch() {
    local moment
    for moment in "after suspend web.qcow2" "before pivot web.raw" "after pivot web.raw" "after resume web.raw"; do
        read -r when call file <<<"$moment"
        fresh "the host fails in step 8, $when the $call"
        must step 7
        is "step 8 is killed" "\[137\]" killed "$when" "$call"
        if [ "$call" = resume ]; then must works a; must flushed; else floor=$(sent a); fi
        crash "$file"
    done
}

two_disks() {
    local loop import
    echo "== two disks, at $SECONDS s"; forget
    loop=$(losetup --read-only --find --show /run/vmfs/two)
    import=(luna import "vmfs:$loop" --vm web /srv/vms)
    # printed WORD [NUMBER]: runs the commands that step 5 has printed in the lines with this first word, or one of them
    printed() { sed -n "s/^$1[^:]*: *//p" /run/printed | sed -n "${2:-1,\$}p" | bash -e; }
    "${import[@]}" --start-now --network br0 >/run/printed 2>&1
    must printed next; must works a
    must printed 'then' 1
    is "step 8 wants both copies" "no copy to /srv/vms/data.raw is running.*\[1\]" "${import[@]}" --finish
    must printed 'then' 2
    is "step 8 is killed between the disks" "\[137\]" killed after pivot "${import[@]}"
    floor=$(sent a)
    must a destroy web
    "${import[@]}" --start-now --network br0 >/run/printed 2>&1
    is "step 5 knows that one has moved" "web.raw: already migrated.*data.qcow2: .* reads" cat /run/printed
    must printed next; must works a; must printed 'then'
    is "step 8" "switched to its copy.*no longer needs the old LUN.*\[0\]" "${import[@]}" --finish
    is "  the second disk is whole" "^ \[0\]" cmp /mnt/h2/data.raw /run/vmfs/data.raw
    is "  and has no device" "\[1\]" compgen -G '/dev/mapper/vmfs-data-*'
    rm /mnt/h2/data.raw
    ends a 2
    losetup -d "$loop"
}

# patch_lun LIST: what ESXi writes. Prints the list that undoes it.
patch_lun() {
    perl -ne 'BEGIN { open $lun, "+<", "/run/vmfs/lun" or die }
        ($at, $hex) = split; sysseek $lun, $at, 0; sysread $lun, $old, length($hex) / 2; unshift @undo, "$at " . unpack("H*", $old) . "\n";
        sysseek $lun, $at, 0; syswrite $lun, pack "H*", $hex or die; END { print @undo }' "$1"
}
started() {
    fresh "the old machine is started"
    must step 7
    patch_lun /run/vmfs/lun.locked >/run/unlock
    is "while it runs, step 8 refuses" "was started in VMware.*Start over.*\[1\]" step 8
    is "  and so does step 5" "was started in VMware.*\[1\]" step 5 b
    patch_lun /run/vmfs/lun.changed >/run/unchange
    is "after its shutdown, step 8 refuses" "was started or changed in VMware.*Start over.*\[1\]" step 8
    is "  and so does step 5" "was started or changed in VMware.*Start over.*\[1\]" step 5 b
    is "  the new machine still runs from the overlay" "web.qcow2" a domblklist web
    must flushed
    is "step 5 with --force" "warning: .* may be damaged.*ready after.*\[0\]" "${IMPORT[@]}" --start-now --force
    is "step 8 with --force" "warning: .*check the file systems.*no longer needs the old LUN.*\[0\]" "${IMPORT[@]}" --finish --force
    ends a 1
    must patch_lun /run/unchange; must patch_lun /run/unlock
}

prepare
make_killer
UNSAFE=(--unsafe)
if grep -qs shared_filesystems /etc/libvirt/qemu.conf; then echo 'shared_filesystems = [ "/srv/vms" ]' >>/etc/libvirt/qemu.conf; UNSAFE=(); fi
start_a
start_b
parts=${SAN_parts:-moves,away,pivot,killed_command,killed_host,killed_switch,two_disks,started}
for part in ${parts//,/ }; do "$part" || failed=1; done
echo "== the end, at $SECONDS s"
is "the array has not written the old LUN" "^0 0 \[0\]" old_writes
end_b
is "umount h1" "\[0\]" luna umount /srv/vms
is "umount h2" "\[0\]" luna umount /mnt/h2
is "fsck" "clean.*\[0\]" luna fsck -n /dev/san/h1
exit "${failed:?}"
