#!/bin/bash
# All hosts mount and unmount at the same moment. The target of Linux hangs if they remove each other's keys then.
#   san.sh run -n 3 -s 1G cases/together.sh
# shellcheck source=tests/san/guest/check
. check
# shellcheck disable=SC2119 # without options
lunas
# on_all COMMAND...: HOST in it is replaced
# shellcheck disable=SC2317 # `is` calls it
on_all() {
    local n pid pids=() status=0
    for ((n = 1; n <= SAN_hosts; n++)); do "${@//HOST/h$n}" & pids+=($!); done
    for pid in "${pids[@]}"; do wait "$pid" || status=1; done
    return "$status"
}
for ((round = 1; round <= ${SAN_rounds:-20}; round++)); do
    is "round $round: all unmount" "\[0\]" on_all luna umount /mnt/HOST
    is "  no key is left" "NO reservation held" san reservation h1
    is "  all mount" "\[0\]" on_all luna mount /dev/san/HOST /mnt/HOST --name HOST
done
kill -9 "$(pgrep -f "mount --daemon /dev/san/h$SAN_hosts ")"
for ((i = 0; i < 60; i++)); do luna events /mnt/h1 | grep -qi recovered && break; sleep 1; done
dead=h$SAN_hosts; ((SAN_hosts--))
is "one host is fenced, and the others unmount" "\[0\]" on_all luna umount /mnt/HOST
is "  it stays out" "EBADE" pr "/dev/san/$dead" write 1048576 1
exit "$failed"
