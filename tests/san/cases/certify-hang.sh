#!/bin/bash
# Under another vendor name, the target of Linux gets PREEMPT AND ABORT, and hangs if the fenced host has sent only a part of a write. `luna certify`
# must say so, and end.
#   SAN_vendor=ARRAY san.sh run -n 2 -s 128M cases/certify-hang.sh
# shellcheck source=tests/san/guest/check
. check
# shellcheck source=tests/san/guest/certify
. certify
# shellcheck disable=SC2016 # the program expands them
steps cut-host 'san cut $2 a; san cut $2 b' heal-host 'san heal $2 a; san heal $2 b'
for ((round = 1; round <= ${SAN_rounds:-8}; round++)); do
    luna certify /dev/san/h2 --name h2 --hosts 2 --time 1s >/out/h2.txt 2>&1 &
    luna certify /dev/san/h1 --name h1 --hosts 2 --time 1s --step-cmd /run/steps --report /out/hang.json >/out/hang.txt 2>&1 &
    # a process that waits in the kernel cannot end
    until grep -qs '^Verdict' /out/hang.txt; do sleep 1; done
    TABLE=/out/hang.txt
    grep -q '^Verdict: unsafe' "$TABLE" && break
    wait; rm "$TABLE"; echo "        round $round: no write was cut in the middle"
done
found cut-off unsafe "the fence hangs"
exit "$failed"
