package Luna::Selftest::Steps::Copies;

# The steps that copy disks: clones, moves, templates and backups. Each has its own VM, so it runs even if an earlier step failed.
#
# These VMs have no TPM, because Proxmox VE cannot clone its state while the VM is running.

use strict;
use warnings;

use Time::HiRes ();

use Luna::Selftest::Vm;

sub running_vm {
    my ($test) = @_;

    my $vm = Luna::Selftest::Vm->create($test);
    $vm->run('start');
    $vm->write_mark();
    return $vm;
}

# Makes a 'full' or linked clone of the VM or its 'snapshot', here or on a 'target' node, and checks it.
sub clone {
    my ($test, $source, %how) = @_;

    my $clone = Luna::Selftest::Vm->copy_of($test, $how{snapshot} ? $source->{snapshots}->{ $how{snapshot} } : $source->{disks});
    my @options = ('--full', $how{full} ? 1 : 0, '--name', Luna::Selftest::Guest::TAG);
    push @options, '--snapname', $how{snapshot} if $how{snapshot};
    push @options, '--target', $how{target}->{name} if $how{target};
    $source->run('clone', $clone->{id}, $clone->identity(), @options);
    $clone->{node} = $how{target} // $source->{node};
    $clone->{last_mark} = $source->{last_mark};
    $clone->verify_files(sprintf('in the %s clone of %s', $how{full} ? 'full' : 'linked', $how{of}));
    return $clone;
}

sub move_away_and_back {
    my ($test, $vm) = @_;

    my $here = $test->{here};
    my @candidates = grep { $_->{active} && $_->{storage} ne $test->{storage} && $_->{avail} > 1 << 30 }
        $here->get("/nodes/$here->{name}/storage", qw(--content images --enabled 1))->@*;
    # these types offer only existing LUNs, and cannot allocate a disk
    @candidates = grep { $_->{type} !~ m/^iscsi/ } @candidates;
    my ($away) = sort { $a->{shared} <=> $b->{shared} || $a->{storage} cmp $b->{storage} } @candidates;
    if (!$away) {
        $test->{report}->note("moving a disk is not tested, because $here->{name} has no other storage with space for VM disks");
        return;
    }
    for my $storage ($away->{storage}, $test->{storage}) {
        $vm->run('disk move', 'scsi0', $storage, qw(--format raw --delete 1));
        $vm->verify_running("after the move to '$storage'");
    }
    my %path_of = $vm->paths();
    return $vm->assert_thin("after the move from '$away->{storage}'", $path_of{scsi0});
}

sub clones {
    my ($test) = @_;

    my $vm = running_vm($test);
    $vm->snapshot('source');
    $vm->write_mark();
    clone($test, $vm, of => 'a running VM', full => $_) for 0, 1;
    clone($test, $vm, of => 'a snapshot', snapshot => 'source', full => 0, target => $test->{other});
    clone($test, $vm, of => 'a snapshot', snapshot => 'source', full => 1);

    # a disk with snapshots cannot leave its storage, and a VM with snapshots cannot become a template
    $vm->run('delsnapshot', 'source');
    move_away_and_back($test, $vm);
    $vm->run('stop');
    $vm->run('template');
    # 'qm template' exits with 0 even if its task fails
    my @unconverted = grep { !m{/base-} } $vm->volumes(Luna::Selftest::Vm::DRIVES);
    die "VM $vm->{id} did not become a template: @unconverted kept its name\n" if @unconverted;
    clone($test, $vm, of => 'a template', full => 1);
    my $linked = clone($test, $vm, of => 'a template', full => 0);
    $linked->run('start');
    $linked->write_mark();
    $linked->run('stop');
    $vm->verify_files('after a write to a linked clone of this template');
    $vm->run('destroy');
    return $linked->verify_files('after its template was destroyed');
}

sub back_up_and_restore {
    my ($test, $vm, $state, $fleecing) = @_;

    my $started = Time::HiRes::time();
    my $backup = $vm->back_up($test, '--fleecing', $fleecing);
    my @amounts = $backup->{log} =~ m/^INFO: ((?:transferred|backup is sparse).*)/mg;
    $test->{report}->note(join('; ', sprintf('backup of a %s VM: %.0f s', $state, Time::HiRes::time() - $started), @amounts));

    my $restored = Luna::Selftest::Vm->copy_of($test, $vm->{disks});
    $restored->run('create', $restored->identity(), '--archive', $backup->{archive}, '--storage', $test->{storage});
    return $restored->verify_files("after restoring the backup of a $state VM");
}

sub backups {
    my ($test) = @_;

    my $vm = running_vm($test);
    back_up_and_restore($test, $vm, 'running', "enabled=1,storage=$test->{storage}");
    $vm->write_mark();
    $vm->run('stop');
    return back_up_and_restore($test, $vm, 'stopped', 'enabled=0');
}

1;
