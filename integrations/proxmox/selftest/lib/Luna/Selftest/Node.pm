package Luna::Selftest::Node;

# A node of the cluster, and the commands that run on it.
#
# Commands for another node go through ssh, with the keys that Proxmox VE has set up for migration. pvesh could forward them, but its exit
# status does not tell whether a task failed.

use strict;
use warnings;

use File::Basename qw(dirname);
use JSON::PP ();

use Luna::Selftest::Command;

# All nodes, each with its 'name' and 'ip', and whether it is 'local' and 'online'.
sub all {
    my $here = bless({ name => 'this node', local => 1 }, __PACKAGE__);
    my @nodes = map { bless($_, __PACKAGE__) } grep { $_->{type} eq 'node' } $here->get('/cluster/status')->@*;
    my @sorted = sort { $a->{name} cmp $b->{name} } @nodes;
    return @sorted;
}

sub ssh_command {
    my ($self) = @_;

    die "node $self->{name} is offline; start it and try again\n" if !$self->{online} || !$self->{ip};
    my @options = ('BatchMode=yes', 'ConnectTimeout=20', "HostKeyAlias=$self->{name}");
    my $known_hosts = "/etc/pve/nodes/$self->{name}/ssh_known_hosts";
    push @options, "UserKnownHostsFile=$known_hosts", 'GlobalKnownHostsFile=none' if -f $known_hosts;
    return ('ssh', (map { ('-o', $_) } @options), "root\@$self->{ip}", '--');
}

# Runs a command that may fail. See Luna::Selftest::Command::attempt for the result.
sub attempt {
    my ($self, @command) = @_;

    my $line = Luna::Selftest::Command::quote(@command);
    return Luna::Selftest::Command::attempt("[$self->{name}] $line", $self->{local} ? @command : ($self->ssh_command(), $line));
}

# Runs a command, and dies if it fails.
sub run {
    my ($self, @command) = @_;

    my $result = $self->attempt(@command);
    die $result->{error} if $result->{error};
    return $result;
}

# The JSON that a command has printed. Some commands report a finding with their exit status, and still print valid JSON.
sub decode {
    my ($self, $result) = @_;

    my $data;
    return $data if eval { $data = JSON::PP->new->allow_nonref->decode($result->{out}); 1 };
    die $result->{error} // "a command on $self->{name} printed no valid JSON: $result->{all}\n";
}

sub json {
    my ($self, @command) = @_;

    return $self->decode($self->attempt(@command));
}

# Reads a path of the Proxmox VE API.
sub get {
    my ($self, $path, @options) = @_;

    return $self->json('pvesh', 'get', $path, @options, '--output-format', 'json');
}

# The directory of a storage that has one subdirectory for each guest.
sub images_dir {
    my ($self, $storage) = @_;

    # the option content-dirs can rename the directory; this volume need not exist
    return dirname(dirname($self->run('pvesm', 'path', "$storage:100/vm-100-disk-0.raw")->{out}));
}

# The reply of 'luna status' for the storage. The first step finds the mount point.
sub luna_status {
    my ($self) = @_;

    return $self->json('luna', 'status', '--json', $self->{mount_point});
}

# The names of the images of these guests that are attached on this node.
sub attached_images {
    my ($self, @ids) = @_;

    my $owners = join('|', @ids);
    my @names = sort map { $_->{file} =~ m{(?:^|/)((?:vm|base)-(?:$owners)-[^/]*)\z} } $self->luna_status()->{disks}->@*;
    return @names;
}

1;
