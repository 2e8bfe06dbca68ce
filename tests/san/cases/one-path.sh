#!/bin/bash
# An idle host loses one of its two paths. With default settings, multipath needs 15 s to notice that. The host must stay a member.
#   SAN_noop=5 san.sh run -n 2 -s 16G cases/one-path.sh
. check
lunas
is "doctor finds nothing bad" "\[0\]" luna doctor /mnt/h2
put /mnt/h2/f before
san cut h2 b; sleep 20
is "multipath uses the other path" " A .* F |F .* A " san paths h2
is "doctor names the path" "bad +paths: .*1 of 2 paths are up; failed: (sd|nvme).*\[1\]" luna doctor /dev/san/h2
sleep 5
is "the other host learns of the failed path" '"failure":"[a-zA-Z_-]+","lun":0,"name":"(sd|nvme)' luna status --json /mnt/h1
is "and of the working ones" '("failure":null.*){3}' luna status --json /mnt/h1
sleep 30
is "a lasting failure is a problem" "^DEGRADED.*only 1 of 2 paths" luna status /mnt/h2
is "  of that host alone" "^OK" luna status /mnt/h1
is "the host is a member" "state +member" luna status /mnt/h2
is "its files are there" "before" get /mnt/h2/f
exit $failed
