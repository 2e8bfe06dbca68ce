package Luna::Selftest::Steps::Recovery;

# The step that recovers a VM with Luna's own commands, which must fit the configurations and the disks of this version of Proxmox VE.

use strict;
use warnings;

use Luna::Selftest::Command;
use Luna::Selftest::Vm;

use constant FIRMWARE_DRIVES => qw(efidisk0 tpmstate0);

# Checks the disks of a recovered VM, and that Proxmox VE can run it.
sub verify {
    my ($vm, $when) = @_;

    $vm->verify_files($when);
    $vm->volumes(FIRMWARE_DRIVES);
    $vm->run('start');
    $vm->write_mark();
    return $vm->run('stop');
}

sub restore_beside {
    my ($test, $vm, $repository, $disks) = @_;

    my $copy = Luna::Selftest::Vm->copy_of($test, $disks);
    $copy->{last_mark} = $vm->{last_mark};
    {
        # Ctrl-C must wait until the copy has its own description, without which the cleanup would leave it alone.
        local $Luna::Selftest::Command::IS_CLEANING_UP = 1;
        $test->{here}->run(qw(luna vm restore), $repository, $vm->{id}, '--as', $copy->{id});
        $copy->run('set', $copy->identity());
    }
    return verify($copy, 'after the restore as a new VM');
}

sub restores {
    my ($test) = @_;

    my $here = $test->{here};
    my $repository = "$test->{backup_dir}/luna";
    mkdir($repository, 0700) or die "cannot create '$repository': $!\n";
    # The directory for the test's backups may be on the system disk.
    $here->run(qw(luna backup init), $repository);
    my @firmware = ('--efidisk0', "$test->{storage}:1,efitype=4m", '--tpmstate0', "$test->{storage}:1,version=v2.0");
    my $vm = Luna::Selftest::Vm->create($test, @firmware);
    $vm->run('start');
    $vm->write_mark();
    $here->run(qw(luna backup run), "$test->{images_dir}/$vm->{id}", '--to', $repository);
    my $backed_up = $vm->{disks};
    $vm->write_mark();
    $vm->snapshot('recovery');
    $vm->write_mark();
    restore_beside($test, $vm, $repository, $backed_up);

    $vm->run('stop');
    $here->run(qw(luna vm rollback), $here->{mount_point}, $vm->{id}, qw(--at recovery));
    $vm->{disks} = $vm->{snapshots}->{recovery};
    $vm->verify_files("after 'luna vm rollback'");

    my @restore = (qw(luna vm restore), $repository, $vm->{id}, qw(--replace --register));
    $here->run(@restore);
    $vm->{disks} = $backed_up;
    $vm->verify_files('after the restore in place');

    $vm->run('destroy');
    $here->run(@restore);
    return verify($vm, 'after the restore of the destroyed VM');
}

1;
