#!/bin/bash
# `luna certify` with hosts that give up, are suspended or are cut off. None of this is unsafe.
#   SAN_vendor=ARRAY san.sh run -n 2 -s 256M cases/certify-absent.sh
# Needs the newer kernel. PREEMPT AND ABORT beside writes in flight often hangs the target of Linux 6.1, and with it the whole guest.
# shellcheck source=tests/san/guest/check
. check
# shellcheck source=tests/san/guest/certify
. certify
# shellcheck source=tests/san/guest/disturbed
. disturbed

echo "        the only registered host gives up while the other one tries to write without a key"
start alone slow-unregister; await_lie
sleep 3; h2_gives_up; touch /run/continue; wait $run
found write-exclusive skipped "not confirmed, because a host has left the run"
says "Verdict: none.*exit 1"

echo "        the fencing host is suspended for longer than a fence may take"
start suspended suspended-fence --preempt-abort yes; await_lie
sleep 32; kill -CONT "$(pid_of h2)"; wait $run
says "Verdict: warn.*exit 0"

echo "        the administrator cuts off the fencing host"
steps cut-host 'san cut h1 a; san cut h1 b; sleep 2' heal-host 'san heal h1 a; san heal h1 b'
start wrong-host none --preempt-abort yes --step-cmd /run/steps; wait $run
found cut-off skipped "the wrong host"
says "Verdict: warn.*exit 0"
is "mkfs has no unsafe verdict to warn of" "^0 " bash -c 'luna mkfs -y /dev/san/h1 2>&1 | grep -c unsafe'
exit "$failed"
