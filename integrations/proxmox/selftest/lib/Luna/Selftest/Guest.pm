package Luna::Selftest::Guest;

# The guests of the test: how they are created, recognized and destroyed.
#
# Invariant: only a guest with the tag AND a description that names its own ID is ever destroyed. The tag alone proves nothing, because a
# clone that the administrator makes inherits it, together with a description that names another ID.

use strict;
use warnings;

use Luna::Selftest::Exclusion;

use constant TAG => 'luna-selftest';

# Proxmox VE suggests the lowest free ID. That is often the ID of a deleted guest, whose forgotten disks a restore would adopt and the
# cleanup would then delete. It is also the ID that an administrator is about to use. So the test takes its IDs from the far end.
use constant { MIN_ID => 900_000_001, ID_RANGE => 99_000_000 };

sub description_of {
    my ($id) = @_;

    return "Temporary guest $id of luna-proxmox-selftest";
}

# Reserves an ID for a guest on this node. The type is 'qemu' or 'lxc'. The caller creates the guest, with the options of 'identity'.
sub new {
    my ($class, $test, $type) = @_;

    my $id = $test->{ids}->@* ? $test->{ids}->[-1] + 1 : MIN_ID + int(rand(ID_RANGE));
    # If the ID is taken after all, Proxmox VE refuses to create the guest, and the cleanup finds another description.
    push $test->{ids}->@*, $id;
    Luna::Selftest::Exclusion::add($test, $id) if $test->{images_dir};
    return bless({ id => $id, type => $type, node => $test->{here} }, $class);
}

# The options that mark a new guest. Clones and restored guests inherit the tag.
sub identity {
    my ($self) = @_;

    return ('--description', description_of($self->{id}));
}

sub tool {
    my ($self) = @_;

    return $self->{type} eq 'qemu' ? 'qm' : 'pct';
}

# Runs a subcommand of qm or pct for this guest, on its node. Returns all its output.
sub run {
    my ($self, $subcommand, @args) = @_;

    return $self->{node}->run($self->tool(), split(/ /, $subcommand), $self->{id}, @args)->{all};
}

sub api_path {
    my ($self) = @_;

    return "/nodes/$self->{node}->{name}/$self->{type}/$self->{id}";
}

sub config {
    my ($self) = @_;

    return $self->{node}->get($self->api_path() . '/config');
}

sub assert_unlocked {
    my ($self) = @_;

    my $lock = $self->config()->{lock};
    die "guest $self->{id} is still locked ($lock)\n" if $lock;
    return;
}

# The volumes of these drives, in their order.
sub volumes {
    my ($self, @drives) = @_;

    my $config = $self->config();
    return map { ($config->{$_} // die "guest $self->{id} has no drive $_\n") =~ s/,.*//sr } @drives;
}

# Backs the guest up into the temporary directory. Returns the 'archive' and the 'log'.
sub back_up {
    my ($self, $test, @options) = @_;

    # These override /etc/vzdump.conf: no hook script, no pruning, no notification, and no long wait for a backup job that is running.
    my @isolated = qw(--script /bin/true --remove 0 --notification-mode legacy-sendmail --mailnotification failure --lockwait 5);
    my @command = ('vzdump', $self->{id}, '--dumpdir', $test->{backup_dir}, qw(--mode snapshot --compress zstd), @isolated, @options);
    my $log = $self->{node}->run(@command)->{all};
    my ($archive) = $log =~ m/creating vzdump archive '([^']+)'/ or die "the backup log of guest $self->{id} names no archive\n";
    return { archive => $archive, log => $log };
}

# Finds the guests of tests in the cluster; with IDs, only those. Returns a reference to them, newest first, and then any errors.
sub find_own {
    my ($nodes, $ids) = @_;

    my %node_named = map { $_->{name} => $_ } @$nodes;
    my %is_wanted = map { $_ => 1 } @{ $ids // [] };
    my ($here) = grep { $_->{local} } @$nodes;
    my @guests;
    my @errors;
    for my $entry (sort { $b->{vmid} <=> $a->{vmid} } $here->get('/cluster/resources', '--type', 'vm')->@*) {
        my $id = $entry->{vmid};
        next if $id < MIN_ID || ($ids && !$is_wanted{$id});
        if (!grep { $_ eq TAG } split(/[;, ]/, $entry->{tags} // '')) {
            my $may_be_unfinished = ($entry->{lock} // '') =~ m/^(?:create|clone)$/;
            push @errors, "guest $id was left alone, because it is unfinished and has no tag; check it, and destroy it\n" if $may_be_unfinished;
            next;
        }
        my $guest = bless({ id => $id, type => $entry->{type}, node => $node_named{ $entry->{node} } }, __PACKAGE__);
        my $config = eval { $guest->config() };
        push @errors, "cannot read the configuration of guest $id: $@" if !$config;
        next if !$config || ($config->{description} // '') =~ s/\s+\z//r ne description_of($id);
        $guest->{is_locked} = !!$config->{lock};
        push @guests, $guest;
    }
    return (\@guests, @errors);
}

sub destroy {
    my ($self) = @_;

    $self->run('unlock') if $self->{is_locked};
    # 'pct stop' fails for a container that is not running; if the guest keeps running, 'destroy' says so
    $self->{node}->attempt($self->tool(), 'stop', $self->{id});
    $self->run('destroy');
    return;
}

# Destroys guests that find_own has returned. Returns the errors; one failure does not keep the other guests.
sub destroy_all {
    my (@guests) = @_;

    return map { eval { $_->destroy(); 1 } ? () : $@ } @guests;
}

1;
