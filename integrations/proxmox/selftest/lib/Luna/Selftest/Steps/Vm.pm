package Luna::Selftest::Steps::Vm;

# The steps that follow one VM through its life. Each continues with the state that the previous one has left in 'vm'.

use strict;
use warnings;

use File::Basename qw(basename);

use Luna::Selftest::Command;
use Luna::Selftest::Vm;

# The log of the task that has last started QEMU on the node of the VM. The log of a migration does not include it.
sub start_log {
    my ($vm) = @_;

    my $node = $vm->{node};
    my $tasks = "/nodes/$node->{name}/tasks";
    my ($task) = $node->get($tasks, '--vmid', $vm->{id}, qw(--typefilter qmstart --source all --limit 1))->@*;
    return '' if !$task;
    return join('', map { "$_->{t}\n" } $node->get("$tasks/$task->{upid}/log", qw(--limit 1000))->@*);
}

# Why the first drive may be a file on the node of the VM. $log is the output of 'qm start', or undefined after a migration.
sub reason_for_file {
    my ($test, $vm, $volume, $log) = @_;

    return 'the storage has luna-direct 0' if !($test->{config}->{'luna-direct'} // 1);
    return 'block devices need Proxmox VE 9 or later' if $vm->{node}->{versions} =~ m/^pve-manager: [78]\./m;
    $log //= start_log($vm);
    my ($reason) = $log =~ m/\Q$volume\E is used as a file[^:\n]*: (.*)/;
    return $reason;
}

# Why an attached volume has no FUSE bypass on a node. Returns nothing if it has.
sub reason_for_no_bypass {
    my ($node, $volume) = @_;

    my ($disk) = grep { basename($_->{file}) eq basename($volume) } $node->luna_status()->{disks}->@*;
    return 'it is no longer attached' if !$disk;
    return $disk->{direct} ? () : $disk->{why_slow} // "'luna status' gives no reason";
}

# A new device sends all I/O through the file, so marks test FUSE bypass only after enough reads have started it. The VM must have a mark.
sub check_bypass {
    my ($vm, $volume) = @_;

    my $node = $vm->{node};
    my $reason;
    $vm->with_export(sub {
        my ($url_of) = @_;

        ($reason) = Luna::Selftest::Command::settle(sub {
            $vm->read_repeatedly($url_of->{scsi0});
            return reason_for_no_bypass($node, $volume);
        });
    });
    die "$volume got no FUSE bypass on $node->{name} within $Luna::Selftest::Command::SETTLE_SECONDS s: $reason\n" if defined($reason);
    return if eval { $vm->write_mark(); 1 };
    die $@ eq Luna::Selftest::Command::INTERRUPTION ? $@ : "with FUSE bypass on $node->{name}, $@";
}

# Checks that the first drive has working FUSE bypass or a reason why it is a file, and that there is no other device anywhere.
sub check_devices {
    my ($test, $vm, $log) = @_;

    my ($volume) = $vm->volumes('scsi0');
    my $node = $vm->{node};
    my @attached = $node->attached_images($vm->{id});
    my @unexpected = grep { $_ ne basename($volume) } @attached;
    die "$node->{name} has attached @unexpected, but only $volume should be a block device\n" if @unexpected;
    if (!@attached) {
        my $reason = reason_for_file($test, $vm, $volume, $log)
            // die "$volume is not attached on $node->{name}, and the task log gives no reason\n";
        $test->{report}->note("$node->{name}: FUSE bypass is not tested, because the disk is used as a file: $reason");
    }
    for my $other (grep { $_ != $node } $test->{mounted}->@*) {
        my @left = Luna::Selftest::Command::settle(sub { $other->attached_images($vm->{id}) });
        die "$other->{name} has attached @left, but the VM runs on $node->{name}\n" if @left;
    }
    check_bypass($vm, $volume) if @attached;
    return;
}

sub assert_running {
    my ($vm, $when) = @_;

    my @states = Luna::Selftest::Command::settle(sub { grep { !m/^VM status: running/ } $vm->monitor('info status') });
    die "$when, VM $vm->{id} is not running: " . ($states[0] =~ s/\s+\z//r) . "\n" if @states;
    return;
}

sub start {
    my ($test) = @_;

    my $storage = $test->{storage};
    my @firmware = ('--bios', 'ovmf', '--efidisk0', "$storage:1,efitype=4m,format=raw", '--tpmstate0', "$storage:1,version=v2.0");
    my $vm = Luna::Selftest::Vm->create($test, @firmware, '--ide2', "$storage:cloudinit");
    my $log = $vm->run('start');
    assert_running($vm, 'after its start');
    $vm->write_mark();
    check_devices($test, $vm, $log);
    $test->{vm} = $vm;
    return;
}

sub snapshots {
    my ($test) = @_;

    my $vm = $test->{vm};
    $vm->write_mark();
    $vm->snapshot('disks-only');
    $vm->write_mark();
    $vm->snapshot('with-ram', '--vmstate', 1);
    $vm->write_mark();
    my $old_end = $vm->{disks}->{size};
    $vm->grow();
    $vm->write_mark($old_end);
    $vm->verify_snapshot($_) for qw(disks-only with-ram);
    return assert_running($vm, 'after the snapshots');
}

sub live_migration {
    my ($test) = @_;

    return 'SKIP needs --other NODE' if !$test->{other};
    my $vm = $test->{vm};
    for my $target (@$test{qw(other here)}) {
        $vm->migrate($target, '--online', 1);
        assert_running($vm, "after the migration to $target->{name}");
        $vm->verify_running("after the migration to $target->{name}");
        $vm->write_mark();
        check_devices($test, $vm);
    }
    return;
}

sub rollback {
    my ($test) = @_;

    my $vm = $test->{vm};
    # this stops the VM
    $vm->roll_back('disks-only');
    $vm->verify_files('after the rollback');
    # and this resumes it from the saved RAM
    $vm->roll_back('with-ram');
    assert_running($vm, 'after the rollback with RAM');
    return $vm->verify_running('after the rollback with RAM');
}

# The error of a check, or an empty string.
sub error_of {
    my ($check) = @_;

    return '' if eval { $check->(); 1 };
    die $@ if $@ eq Luna::Selftest::Command::INTERRUPTION;
    return $@;
}

# 'qm showcmd' and an offline migration deactivate no disks. A device that they leave on one node could stop a rollback on the other halfway.
sub rollback_elsewhere {
    my ($test) = @_;

    my $vm = $test->{vm};
    $vm->run('stop');
    $vm->run('showcmd');
    $vm->migrate($test->{other}) if $test->{other};
    if (my $refusal = error_of(sub { $vm->run('rollback', 'disks-only') })) {
        my $damage = error_of(sub { $vm->verify_files('after the refused rollback') });
        my $state = $damage ? "The disks have changed, or cannot be checked:\n$damage" : "The disks were left unchanged.\n";
        die "the rollback failed, although nothing should hold the disks: $refusal$state" . error_of(sub { $vm->assert_unlocked() });
    }
    $vm->{disks} = $vm->{snapshots}->{'disks-only'};
    $vm->assert_unlocked();
    $vm->verify_files('after the rollback');
    return $test->{other} ? undef : 'SKIP needs --other NODE; the rollback on this node passed';
}

1;
