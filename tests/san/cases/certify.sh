#!/bin/bash
# `luna certify` on two hosts, with all steps of the administrator. Then a volume is made and mounted. It runs in both guests.
#   san.sh run -n 2 -s 256M cases/certify.sh
# With SAN_time=10m and 4G, /out/honest.json is the report for docs/tested.md.
# shellcheck source=tests/san/guest/check
. check
# shellcheck source=tests/san/guest/certify
. certify
# shellcheck disable=SC2016 # the program expands them
steps cut-path 'san cut all b' heal-path 'san heal all b' restart 'san target down; sleep 2; san target restart' \
    cut-host 'san cut $2 a; san cut $2 b; sleep 2' heal-host 'san heal $2 a; san heal $2 b'
[ -z "${SAN_nvme:-}" ] || echo round-robin | tee /sys/class/nvme-subsystem/*/iopolicy >/dev/null
certify honest /dev/san/h1 /dev/san/h2 -- --step-cmd /run/steps
cat "$TABLE"
are ok same-lun initiators whole-lun paths multipath sectors addresses registration second-registration key-list write-exclusive new-path stays-out cut-off
are ok visibility torn-blocks neighbours zeroes errors restart-data registrations
is "the report counts the fences" '"fences": [1-9]' cat /out/honest.json
# these depend on the speed of the test host
are '(ok|warn)' late-writes discard latency flush heartbeat path-failure queue-depth busy fence
if [ -n "${SAN_nvme:-}" ]; then
    found restart-keys unsafe "lost its keys"
    says "Verdict: unsafe. VMs can lose data: restart-keys\..*exit 3"
else
    are ok restart-keys
    found fence hurts "PREEMPT without ABORT, because ABORT can hang the Linux LIO target"
    says "Verdict: warn.*exit 0"
fi
is "both hosts have the same report" "\[0\]" diff -I '"seconds"' /out/honest.json /out/honest.2.json
is "it names the target and its settings" '"transport": "(iscsi|nvme-tcp)".*"(path_selector|iopolicy)": "[a-z]' cat /out/honest.json
is "  but no host, device, address or serial number" "\[1\]" grep -Ei '\bh[12]\b|/dev/|10\.77|5a4e|6c756e61|iqn|nqn\.' /out/honest.json
is "no key is left" "NO reservation held" san reservation h1
if [ -n "${SAN_nvme:-}" ]; then
    is "mkfs refuses the unsafe LUN" "unsafe: restart-keys.*--force.*\[1\]" luna mkfs -y /dev/san/h1
    is "  but accepts it with --force" "\[0\]" luna mkfs -y --force /dev/san/h1
else
    is "mkfs needs no --force, and takes the verdict over" "from luna certify.*\[0\]" luna mkfs -y /dev/san/h1
fi
mkdir -p /mnt/h1
is "the volume is mounted" "\[0\]" luna mount /dev/san/h1 /mnt/h1 --name h1
is "  and is not tested then, also not with --force" "mounted right now by h1.*\[1\]" luna certify /dev/san/h2 --force --yes
forgets='^0'; [ -z "${SAN_nvme:-}" ] || forgets='^1'
is "  doctor knows whether it forgets its keys" "$forgets" bash -c "luna doctor /mnt/h1 | grep -c '^warn  keys: '"
is "umount" "\[0\]" luna umount /mnt/h1
exit "$failed"
