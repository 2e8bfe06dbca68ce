#!/bin/bash
# What the SCSI target, the ioctls of the kernel and multipath do when a host is fenced. Fencing by persistent reservation relies on
# each of these lines.
#   san.sh run -n 2 cases/pr.sh
. check
A=/dev/san/h1 B=/dev/san/h2
keys() { sg_persist -k "$1" | grep -o '0x[0-9a-f]*$' | sort -u | tr '\n' ' '; }
zero() { head -c 1024 /dev/zero >/tmp/caw; sg_compare_and_write --in=/tmp/caw --lba=64 --num=1 "$1"; }
write() { pr "$1" write 1048576 "${2:-1}"; }

is "a host registers all its paths at once" "ok .0x0" pr $A register 0 a1
is "so does the other" "ok .0x0" pr $B register 0 b2
is "write exclusive, all registrants" "ok .0x0" pr $A reserve a1 5
is "a registered host can write" ": ok" write $A 100
is "so can the other one" ": ok" write $B 100
is "compare and write: one block, through multipath" "\[0\]" zero $A
is "registering twice is a conflict" "CONFLICT" pr $B register 0 b2
is "multipath has then removed the first registration too" "^0xa1 +\[" keys $A
is "so the host cannot write any more" "EBADE" write $B
is "it can register again without permission" "ok .0x0" pr $B register 0 b2

fio --name=q --filename=$B --rw=write --bs=64k --direct=1 --ioengine=libaio --iodepth=32 --runtime=5 --time_based --size=64M >/tmp/fio 2>&1 &
sleep 2
is "preempt and abort" "ok .0x0" pr $A preempt-abort a1 b2 5
before=$(head -c 64M /dev/shm/lun | md5sum); wait
is "no write of the fenced host reaches the disk after the reply" "${before%% *}" eval 'head -c 64M /dev/shm/lun | md5sum'
is "its writes in flight fail with EBADE (52)" "err=52" grep -a -m1 err= /tmp/fio
is "the other host can still write" ": ok" write $A 100
is "fenced: write" "EBADE" write $B
is "fenced: discard" "Invalid exchange" blkdiscard -f -o 1048576 -l 4096 $B
is "fenced: write zeroes" "Invalid exchange" blkdiscard -f -z -o 1048576 -l 4096 $B
is "fenced: compare and write" "Reservation conflict" zero $B
is "fenced: a buffered write fails with EIO at fsync" "Input/output error" dd if=/dev/zero of=$B bs=4k count=1 conv=fsync status=none
is "fenced: reads still work" "\[0\]" dd if=$B of=/dev/null bs=4k count=1 iflag=direct status=none
is "fenced: it cannot fence the other host" "CONFLICT" pr $B preempt-abort b2 a1 5
is "fencing twice is a conflict, because the key does not exist any more" "CONFLICT" pr $A preempt-abort a1 b2 5

san cut h1 b
is "one failed path: the write completes after the time-outs of the session" ": ok" write $A 100
is "one failed path: a host cannot register" "failed .0x10000" pr $A register a1 a9
san heal h1 b
for ((i = 0; i < 20; i++)); do sleep 1; dmsetup status h1 | grep -q ' F ' || break; done
is "the path works again without an action" " A .* A " dmsetup status h1

is "the failed path has its old key, so registering is a conflict" "CONFLICT" pr $A register 0 a1
is "replacing any key always works" "ok .0x0" pr $A replace a1
is "reserve" "ok .0x0" pr $A reserve a1 5
before=$(keys $A)
san target restart
for ((i = 0; i < 30; i++)); do sleep 1; sg_turs /dev/san/h1a >/dev/null 2>&1 && break; done
is "after a restart, the target has its registrations (APTPL)" "^${before% } +\[" keys $A
is "and so was the reservation" "all registrants" sg_persist -r $A
is "the fenced host is still fenced" "EBADE" timeout 20 pr $B write 1048576 1
exit $failed
