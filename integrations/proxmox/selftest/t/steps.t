#!/usr/bin/perl

# The self-test passes on a cluster that works, and each step notices what it is there for.

use strict;
use warnings;

use lib 't/lib';
use Test::More;
use Trial;

my $ALL = 'vms --yes --other pve2 --template local:vztmpl/alpine.tar.xz';

subtest 'a cluster that works' => sub {
    my $trial = Trial->new()->run(args => $ALL);
    is($trial->results(), '............', 'all steps pass') or diag($trial->{report}, $trial->{err});
    is($trial->{status}, 0, 'exit status');
    is_deeply([grep { !m/^(?:1\.\.12$|ok \d+ - |# )/ } split(/\n/, $trial->{report})], [], 'the report is TAP');
    like($trial->{report}, qr/^# ---- versions on pve2\n# luna \S+\n# pve-manager: /m, 'it has the versions');
    like($trial->{out}, qr/^# backup of a stopped VM: \d+ s; transferred 256\.00 MiB/m, 'backups are measured');
    my $vms = () = $trial->{commands} =~ m/^\S+ (?:qm create|qm clone|luna vm restore .* --as) /mg;
    like($trial->{err}, qr/creates $vms small VMs and 2 containers/, 'it has announced what it created');
    is_deeply($trial->leftovers(), [], 'nothing is left');
    is_deeply($trial->foreign_commands(), [], 'no other guest was touched');
};

subtest 'a lost mark, and a fault in each independent step' => sub {
    my $faults = 'fstab-pve2 lvm-filter-pve1 old-plugin-pve1 broken-plugin-pve1 offers-qcow2 loses-mark thick-copy suspends keeps-snapshots keeps-loop';
    $faults .= ' loses-space half-restore';
    my $trial = Trial->new()->run(args => $ALL, faults => $faults);
    is($trial->results(), 'FF..FssF.FFF', 'results') or diag($trial->{out}, $trial->{err});
    is($trial->{status}, 1, 'exit status');
    like($trial->{out}, $_, "reported: $_") for (
        qr/^# pve1: Plugin .* older storage API\n# pve1: lvm-filter: .*\nnot ok 1 .*\n# pve1: Error loading storage plugin .*\n# pve2: fstab: .* Action: set it\nnot ok 2/m,
        qr/^# pve1 offers the formats 'qcow2 raw'/m,
        qr/^# after the migration to pve2, scsi1 of VM \d+ lacks mark 1 at offset 1048576$/m,
        qr/^# in the full clone of a running VM, \S+ uses 128 MiB/m,
        qr/^# the backup used the mode 'suspend'/m,
        qr/^# after the restore in place, scsi1 of VM \d+ lacks mark 1 /m,
        qr/^# the file \S+\@with-ram is left$/m,
        qr/^# pve2 still has a loop device/m,
        qr/^# the volume has 100 MiB less free space/m,
    );
    like($trial->{report}, qr/^# ---- commands of step 5\n# \S+ \[pve1\] qm migrate /m, 'the report has the commands of a failed step');
    like($trial->{report}, qr/^# ---- log of Luna on pve2\n# a line of the journal/m, 'and the journal');
    is_deeply([grep { !m/\@|^job / } $trial->leftovers()->@*], [], 'the guests are destroyed, on both nodes');
};

# From here on, the fault 'no-copies' makes steps 8, 9 and 11 fail at their first command, to save time.
subtest 'a rollback that stops halfway' => sub {
    my $trial = Trial->new()->run(args => $ALL, faults => 'no-bypass half-rollback no-copies silent-resize');
    is($trial->results(), '......FFFFF.', 'results') or diag($trial->{out}, $trial->{err});
    like($trial->{out}, qr/^# pve2: FUSE bypass is not tested, .*: no reservations$/m, 'a file with a reason passes');
    like($trial->{out}, qr/^# after the refused rollback, scsi0 of VM \d+ lacks mark 3/m, 'the changed disk is named');
    like($trial->{out}, qr/^# guest \d+ is still locked \(rollback\)$/m, 'and the lock');
    unlike($trial->{out}, qr/were left unchanged/, 'the disks are not called unchanged');
    like($trial->{out}, qr/^# the file system of container \d+ grew by 0 MiB/m, 'a resize that fails silently is noticed');
    is_deeply($trial->leftovers(), [], 'the locked VM is destroyed');
};

subtest 'a rollback that is refused' => sub {
    my $trial = Trial->new()->run(args => 'vms --yes --other pve2', faults => 'refuses-rollback no-copies');
    is($trial->results(), '......FFFsF.', 'results') or diag($trial->{out}, $trial->{err});
    like($trial->{out}, qr/^not ok 7 .*\n.*\n#   the disk is in use on pve1\n# The disks were left unchanged\.$/m, 'the reason and the state of the disks');
};

subtest 'FUSE bypass' => sub {
    my $never = qr/got no FUSE bypass on pve\d within 0 s: multipath does not queue I\/O$/m;
    for my $case (
        { fault => 'never-direct-pve1', results => '..FssssFFsF.', says => $never },
        { fault => 'never-direct-pve2', results => '....FssFFsF.', says => $never },
        { fault => 'wrong-mapping', results => '..FssssFFsF.', says => qr/^# with FUSE bypass on pve1, .*scsi0 of VM \d+ lacks mark 1 /m },
        { fault => 'direct-loses-writes', results => '..FssssFFsF.', says => qr/^# with FUSE bypass on pve1, .*scsi0 of VM \d+ lacks mark 2 /m },
    ) {
        my $trial = Trial->new()->run(args => 'vms --yes --other pve2', faults => "$case->{fault} no-copies");
        is($trial->results(), $case->{results}, $case->{fault}) or diag($trial->{out}, $trial->{err});
        like($trial->{out}, $case->{says}, 'message');
    }
};

subtest 'devices' => sub {
    my $trial = Trial->new()->run(args => 'vms --yes', faults => 'silent-file no-copies');
    is($trial->results(), '..FssssFFsF.', 'a file without a reason') or diag($trial->{out}, $trial->{err});
    $trial = Trial->new()->run(args => 'vms --yes --other pve2', faults => 'keeps-device no-copies');
    is($trial->results(), '....FssFFsFF', 'a device that stays on the source') or diag($trial->{out}, $trial->{err});
    like($trial->{out}, qr/^# pve1 has attached vm-\d+-disk-\d\.raw, but the VM runs on pve2$/m, 'it is named');
};

subtest 'nothing is created on a storage that is not shared' => sub {
    for my $fault (qw(other-volume-pve2 inactive-pve2)) {
        my $trial = Trial->new()->run(args => $ALL, faults => $fault);
        is($trial->results(), 'Fsssssssssss', $fault) or diag($trial->{out}, $trial->{err});
        unlike($trial->{commands}, qr/ (?:qm|pct) /, 'no guest');
    }
};

done_testing();
