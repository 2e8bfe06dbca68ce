#!/bin/bash
# A disk without reservations: hosts mount it only with an explicit fencing method. The watchdog resets a host that has lost its lease.
#   san.sh run -n 2 -s 16G cases/no-reservations.sh
. check
san refuse reservations
is "mkfs" "\[0\]" luna mkfs -y -f /dev/san/h1
mkdir -p /mnt/h1 /mnt/h2
is "no mount on the lease alone" "cannot be reserved.*newer data.*\[1\]" luna mount /dev/san/h1 /mnt/h1 --name h1
for how in fence_cmd=/bin/true fence=lease; do
    is "with $how" "\[0\]" luna mount /dev/san/h1 /mnt/h1 --name h1 -o $how
    is "and on a second host" "\[0\]" luna mount /dev/san/h2 /mnt/h2 --name h2 -o $how
    put /mnt/h1/f $how; is "which reads what the first one wrote" "^$how" get /mnt/h2/f
    for h in h1 h2; do is "umount $h" "\[0\]" luna umount /mnt/$h; done
done
is "no watchdog, no mount" "watchdog.*\[1\]" luna mount /dev/san/h1 /mnt/h1 --name h1 -o fence=watchdog
modprobe softdog soft_noboot=1 nowayout=0
[ ! -e /dev/watchdog1 ] || mount --bind /dev/watchdog1 /dev/watchdog # the first watchdog of user-mode Linux does not work
is "with a watchdog" "\[0\]" luna mount /dev/san/h1 /mnt/h1 --name h1 -o fence=watchdog
for ((i = 0; i < 20; i++)); do luna tune /mnt/h1 | grep -q fence=watchdog && break; sleep 0.2; done
is "the volume has this setting now" "fence=watchdog" luna tune /mnt/h1
is "a new daemon takes it over" "\[0\]" luna restart /mnt/h1
put /mnt/h1/f one; sleep 12
is "the watchdog does not fire" "^one" get /mnt/h1/f
! dmesg | grep -q "softdog: .*Triggered" || { echo "FAILED  it fired"; failed=1; }
is "umount" "\[0\]" luna umount /mnt/h1
sleep 12
! dmesg | grep -q "softdog: .*Triggered" || { echo "FAILED  it fired after the unmount"; failed=1; }
is "again" "\[0\]" luna mount /dev/san/h1 /mnt/h1 --name h1
san cut h1 a; san cut h1 b
for ((i = 0; i < 40; i++)); do sleep 1; dmesg | grep -q "softdog: .*Triggered" && break; done
is "a host without its lease is reset" "Triggered" eval 'dmesg | grep softdog'
echo "        after $i s"
san heal h1 a; san heal h1 b
exit $failed
