#!/bin/bash
# `luna certify` names each lie of a SCSI target, and each mistake in the way to it.
#   SAN_vendor=ARRAY san.sh run -n 2 -s 256M cases/certify-lies.sh
# With SAN_short=1, it tries only the first three lies.
# shellcheck source=tests/san/guest/check
. check
# shellcheck source=tests/san/guest/certify
. certify
export DM_DISABLE_UDEV=1
both=(/dev/san/h1 /dev/san/h2) SAN_time=1s
gcc -O2 -Wall -shared -fPIC -pthread -o /run/liar.so "${SAN_lab:?}/liar.c"
lying() { echo "        $1"; LIE=$1 LD_PRELOAD=/run/liar.so certify "$1" "${both[@]}" -- "${@:2}"; }

lying no-preempt
found registration unsafe "cannot remove a key \(PREEMPT\)"
says "lose data: registration\..*options: [a-z,]*fence_cmd=PROGRAM.*exit 3"
lying no-abort
found fence hurts "refuses PREEMPT AND ABORT"
says "Verdict: warn.*exit 0"
lying idle-preempt
found stays-out unsafe "accepts a write from a fenced host"
says "lose data: late-writes, stays-out\..*exit 3"
[ -z "${SAN_short:-}" ] || exit "$failed"
for lie in late-preempt brief-delay ignored-abort; do
    lying $lie --preempt-abort yes # otherwise each fence waits for such writes
    found late-writes unsafe "a write from the fenced host arrived after .* overwrote newer data"
    says "lose data: late-writes\..*exit 3"
done
lying hanging-abort
says "host 2 has stopped: the LUN does not confirm a fence.*exit 1"
TABLE=/out/hanging-abort.2.txt; found fence unsafe "the fence hangs"
is "  mkfs warns of it" "unsafe: fence[,;].*\[0\]" luna mkfs -y -f /dev/san/h1
is "  --force overwrites that volume" "\[0\]" luna certify /dev/san/h1 --hosts 1 --time 1s --force --yes

echo "        a restart after which one path has no key, while the reservation stays"
steps restart 'sleep 2; pr /dev/san/h2b replace 0; sleep 2'
certify new-session "${both[@]}" -- --preempt-abort yes --step-cmd /run/steps
found restart-keys hurts "a path had to register again"
found late-writes ok "not observed in 6 fences"

echo "        a restart that loses keys and flushed data"
steps restart 'cp /dev/shm/lun /run/old; sleep 2; san target down; rm /var/target/pr/*
    dd if=/run/old of=/dev/loop0 bs=1M skip=8 seek=8 oflag=direct status=none; rm /run/old; san target restart'
certify forgets "${both[@]}" -- --step-cmd /run/steps
found restart-keys unsafe "lost its keys"
found restart-data unsafe "flushed writes were lost"
says "lose data: restart-keys, restart-data\..*exit 3"

echo "        two hosts with one initiator"
is "  one path is refused" "one path of a multipath device.*\[1\]" luna certify /dev/san/h1a
dmsetup create twin --uuid mpath-twin --table "$(dmsetup table h1)"
certify twins /dev/san/h1 /dev/mapper/twin
found initiators unsafe "same initiator as host"
says "lose data: initiators\..*exit 3"
dmsetup remove twin

echo "        a part of a LUN"
dmsetup create part --table "0 262144 linear /dev/san/h1 0"
certify part /dev/mapper/part
found whole-lun unsafe "is a part of a LUN"
says "lose data: whole-lun, registration\..*exit 3"
dmsetup remove part

echo "        no reservations"
echo 0 >/sys/kernel/config/target/core/iblock_0/lun/attrib/emulate_pr
certify without "${both[@]}"
found registration unsafe "cannot be reserved"
found fence skipped "needs reservations"
says "lose data: registration\..*exit 3"
are ok same-lun visibility torn-blocks neighbours zeroes
is "  mkfs refuses it" "unsafe: registration.*use --force.*\[1\]" luna mkfs -y /dev/san/h1
is "  with --force it warns, also of earlier failures that were not tested again" "found /dev/san/h1 unsafe: registration, .*restart-data.*mount with -o fence_cmd.*\[0\]" luna mkfs -y -f /dev/san/h1

echo "        a thin disk that tells what has space"
modprobe scsi_debug dev_size_mb=64 lbpu=1 lbpws=1 delay=0 write_same_length=65535
for ((i = 0; i < 100; i++)); do thin=(/sys/bus/pseudo/drivers/scsi_debug/adapter0/host*/target*/*/block/*); [ -e "${thin[0]}" ] && break; sleep 0.1; done
certify thin "/dev/${thin[0]##*/}"
found discard "(ok|hurts)" "the pool reclaimed 7 MiB"
exit "$failed"
