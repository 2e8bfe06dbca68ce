#!/bin/bash
# `luna certify` on an array that treats PREEMPT AND ABORT as SCST does, and with hosts that give up or are suspended. None of this is unsafe.
#   SAN_vendor=ARRAY san.sh run -n 2 -s 256M cases/certify-abort.sh
# Needs the newer kernel. PREEMPT AND ABORT beside writes in flight often hangs the target of Linux 6.1, and with it the whole guest.
# shellcheck source=tests/san/guest/check
. check
# shellcheck source=tests/san/guest/certify
. certify
export DM_DISABLE_UDEV=1
SAN_time=1s
gcc -O2 -Wall -shared -fPIC -pthread -o /run/liar.so "${SAN_lab:?}/liar.c"
# start NAME LIE [OPTION]...: begins a run in the background
start() {
    rm -rf /run/lied /run/continue
    TABLE=/out/$1.txt
    LIE=$2 LD_PRELOAD=/run/liar.so certify "$1" /dev/san/h1 /dev/san/h2 -- "${@:3}" &
    run=$!
}
await_lie() { is "  the lie takes effect" "\[0\]" timeout 120 bash -c 'until [ -e /run/lied ]; do sleep 0.1; done'; }
pid_of() { pgrep -f "luna certify /dev/san/$1 "; }
h2_gives_up() {
    local pid
    pid=$(pid_of h2)
    kill "$pid"
    while kill -0 "$pid" 2>/dev/null; do sleep 0.1; done
}
resume_h1() { dmsetup resume --noudevsync h1; }
clear_keys() { pr /dev/san/h2a replace 1 >/dev/null; pr /dev/san/h2a clear 1 >/dev/null; }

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

echo "        the only registered host gives up while the other one tries to write without a key"
clear_keys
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
