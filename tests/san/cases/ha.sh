#!/bin/bash
# A path outage of a minute restarts nothing. Then the host loses all paths for good, and is fenced by reservation.
# The judging guest, and a guest on an attached image, come back on the other host.
#   san.sh run -n 2 -s 2G cases/ha.sh
# shellcheck disable=SC1091,SC2016,SC2317
# shellcheck source=tests/san/guest/check
. check
. disks
. libvirt
OPTIONS=on_evict=/usr/libexec/luna/stop-vms

eventually() { for _ in {1..200}; do "$@" && return; sleep 2; done; return 1; }
# judge a|b REQUEST: sends a request to the guest of tests/hosts/judge, and prints its answer.
judge() {
    local console id=$RANDOM
    exec {console}<>"$("$1" ttyconsole web)"
    timeout 400 grep -aq 'judge: .* end' <&$console || return
    echo "$id $2" >&$console
    timeout 100 grep -aom 1 "judge: request=$id .* end" <&$console
}
field() { local rest=${2#*" $1="}; echo "${rest%% *}"; }
runs_on() { luna ha /mnt/h2 2>&1 | grep -Eq "^$2 +$1 .*  running"; }
has_written() { "$1" domblkstat small hda | tee /out/statistics | grep -Eq 'wr_req [0-9]{2}'; }
is_stored() { grep -qs the-secret /srv/vms/.luna-protect/guests/*/"$1".*; }

install_packages
getent passwd tss >/dev/null || must useradd --system --user-group tss
# The second host would keep the mount of the first one.
must luna mkfs -y -f /dev/san/h1
mkdir -p /srv/vms /mnt/h2 /var/lib/swtpm-localca
chown tss /var/lib/swtpm-localca
must luna mount /dev/san/h2 /mnt/h2 --name h2 -o $OPTIONS
start_b
must on b umount -il /mnt/h2
must luna mount /dev/san/h1 /srv/vms --name h1 -o $OPTIONS
start_a
unshare -m bash -c 'umount -il /mnt/h2; exec luna ha --serve' >/out/ha-a.log 2>&1 &
on b luna ha --serve >/out/ha-b.log 2>&1 &
must luna ha /srv/vms --enable
is "both hosts are ready" "\[0\]" eventually luna ha /srv/vms

must "$REPO/tests/hosts/judge/build.sh" /opt/judge
cp "$REPO/tests/hosts/judge/create.sh" /opt/judge/
must /opt/judge/create.sh web /srv/vms/web/{system,data}.raw
must a start web
is "the guest stores a secret" "tpm=the-secret" judge a "change-secrets the-secret"
must eventually is_stored nvram
must eventually is_stored tpm2-00.permall

as --32 -o /run/guest.o "$REPO/tests/hosts/guest.S" && ld -m elf_i386 -Ttext 0x7c00 --oformat binary -o /run/disk /run/guest.o
must dd if=/run/disk of=/srv/vms/small.raw bs=48M conv=sync,fsync
cat >/run/small.xml <<END
<domain type='qemu'><name>small</name><memory unit='MiB'>32</memory><os><type arch='x86_64' machine='pc'>hvm</type></os><devices>
<disk type='block'><driver name='qemu' type='raw' cache='directsync' io='native'/><source dev='/dev/luna/srv/vms/small.raw'/><target dev='hda'/></disk>
<controller type='usb' model='none'/><memballoon model='none'/></devices></domain>
END
must a define /run/small.xml
must a start small
must eventually has_written a

first=$(judge a report)
san cut h1 a
san cut h1 b
sleep 60
san heal h1 a
san heal h1 b
is "the guest still runs on its host after a path outage of 60 s" "\[0\]" eventually runs_on h1 web
before=$(judge a report)
is "  and has not booted again" "\[0\]" test "$(field boot "$before")" = "$(field boot "$first")"
is "  and no host was evicted" "\[1\]" bash -c 'luna events /mnt/h2 | grep -E "evicted|the VM"'
san cut h1 a
san cut h1 b
is "the guest runs on the other host" "\[0\]" eventually runs_on h2 web
is "  after a fence by reservation" "h1 was fenced \(the LUN rejects its writes\)" luna events /mnt/h2
is "so does the one with the attached image" "\[0\]" eventually runs_on h2 small
san heal h1 a
san heal h1 b
must eventually has_written b
must b destroy small
is "  which continues its disk" "^2 [0-9]+ \[0\]" written /mnt/h2/small.raw
after=$(judge b report)
echo "$before"$'\n'"$after"
is "the judge approves, and has its secret" "secret=the-secret tpm=the-secret uefi=the-secret attached= faults= end" echo "$after"
is "  and every flushed write" "\[0\]" test "$(field found "$after")" -ge "$(field counter "$before")"
is "the first host runs nothing" "\[0\]" eventually test ! -e /run/libvirt/qemu/web.pid -a ! -e /run/libvirt/qemu/small.pid

must b destroy web
pkill -xf 'luna ha --serve'
end_b
luna umount /srv/vms 2>/dev/null
is "umount" "\[0\]" timeout 60 luna umount /mnt/h2
is "fsck" "clean.*\[0\]" luna fsck -n /dev/san/h2
exit "$failed"
