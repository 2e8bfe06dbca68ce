#!/bin/bash
# `luna certify` on an array that treats PREEMPT AND ABORT as SCST does. That is not unsafe.
#   SAN_vendor=ARRAY san.sh run -n 2 -s 256M cases/certify-abort.sh
# Needs the newer kernel. PREEMPT AND ABORT beside writes in flight often hangs the target of Linux 6.1, and with it the whole guest.
# shellcheck source=tests/san/guest/check
. check
# shellcheck source=tests/san/guest/certify
. certify
# shellcheck source=tests/san/guest/disturbed
. disturbed
resume_h1() { dmsetup resume --noudevsync h1; }

echo "        the fence reaches the writes of the victim late, as on another controller"
start late late-preempt; wait $run
found fence "(ok|hurts)" "is fenced in"
found late-writes "(ok|hurts)" ""
says "Verdict: warn.*exit 0"

echo "        the aborted commands get no reply for longer than a short run otherwise waits"
start silent silent-abort; await_lie
sleep 70; resume_h1; wait $run
found fence hurts "writes of the fenced host got no reply for"
are ok stays-out
says "Verdict: warn.*options: [a-z,]*preempt_abort=no.*exit 0"
start without silent-abort --preempt-abort no; wait $run
is "  --preempt-abort no sends no ABORT" "\[1\]" test -e /run/lied
found fence hurts "PREEMPT without ABORT, because preempt_abort=no"
is "  mkfs repeats the advice" "mount with -o preempt_abort=no.*\[0\]" luna mkfs -y /dev/san/h1
clear_keys

echo "        the fencing host gives up before the victim returns"
start gives-up silent-abort --preempt-abort yes --force --yes; await_lie
is "  the fence is complete" "\[0\]" timeout 120 bash -c \
    'until dd if=/dev/san/h2 bs=1M skip=2 count=4 iflag=direct status=none | grep -aq Fenced; do sleep 1; done'
h2_gives_up
is "  the LUN stays reserved" "all registrants" san reservation h2
echo "        and its administrator clears the reservation"
clear_keys; resume_h1; wait $run
found stays-out skipped "not confirmed, because a host has left the run: the LUN accepts a write"
says "Verdict: none.*exit 1"
clear_keys
is "mkfs has no unsafe verdict to warn of" "^0 " bash -c 'luna mkfs -y /dev/san/h1 2>&1 | grep -c unsafe'
exit "$failed"
