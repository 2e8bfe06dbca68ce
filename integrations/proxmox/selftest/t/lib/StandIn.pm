package StandIn;

# A stand-in for a Proxmox VE cluster of two nodes, as far as the self-test uses it. One process handles one command.
#
# The directory $STANDIN holds the state, the storages, and a log of the commands. Disks are real sparse files. Like the real commands, it
# refuses unknown options, guests of another node, locked guests and operations in the wrong state. $STANDIN_FAULTS lists things to get
# wrong. docs/internals/assumptions.md has the source of each behavior.

use strict;
use warnings;

use Storable ();

our $DIR = $ENV{STANDIN};
our $NODE = 'pve1';
our $STATE;
our %FAULT = map { $_ => 1 } split(/ /, $ENV{STANDIN_FAULTS} // '');

my %NODE_AT = ('192.0.2.1' => 'pve1', '192.0.2.2' => 'pve2');

sub json {
    my ($data) = @_;

    return '[' . join(',', map { json($_) } @$data) . ']' if ref($data) eq 'ARRAY';
    return '{' . join(',', map { json($_) . ':' . json($data->{$_}) } grep { defined($data->{$_}) } sort keys %$data) . '}' if ref($data);
    return $data =~ m/^\d+\z/ ? $data : '"' . ($data =~ s/(["\\\r\n])/sprintf('\\u%04x', ord($1))/ger) . '"';
}

# Splits arguments into a hash of options and the other words. Dies on an option that is not among the space-separated names.
sub parse {
    my ($names, @args) = @_;

    my %options;
    my @words;
    while (defined(my $arg = shift @args)) {
        push @words, splice(@args) if $arg eq '--';
        next if $arg eq '--';
        my ($name) = $arg =~ m/^--(.+)/ or push(@words, $arg), next;
        die "Unknown option: $name\n" if index(" $names ", " $name ") < 0;
        $options{$name} = shift(@args) // die "Option $name requires an argument\n";
    }
    return (\%options, @words);
}

sub path_of {
    my ($volume) = @_;

    my ($storage, $name) = split(/:/, $volume);
    return "$DIR/$storage/images/$name";
}

# Whether an attached image has FUSE bypass on this node. It starts after 128 reads of written blocks (docs/reference/attach.md).
sub is_direct {
    my ($path) = @_;

    return !$FAULT{"never-direct-$NODE"} && grep { path_of($_) eq $path && $STATE->{attached}->{$NODE}->{$_}->{reads} >= 128 } attached();
}

sub attached {
    return keys $STATE->{attached}->{$NODE}->%*;
}

sub guest {
    my ($id, $type) = @_;

    my $guest = $STATE->{guests}->{$id};
    die "Configuration file 'nodes/$NODE/$type/$id.conf' does not exist\n" if !$guest || $guest->{node} ne $NODE || $guest->{type} ne $type;
    return $guest;
}

sub storages {
    my ($options) = @_;

    my $formats = { raw => 1, $FAULT{'offers-qcow2'} ? (qcow2 => 1) : () };
    my $vms = { storage => 'vms', type => 'luna', active => $FAULT{"inactive-$NODE"} ? 0 : 1, shared => 1, avail => 1 << 40 };
    # one node answers like Proxmox VE 8, the other like 9.1
    $vms->{format} = [$formats, 'raw'] if $options->{format};
    $vms->{formats} = { supported => [sort keys %$formats], default => 'raw' } if $options->{format} && $NODE eq 'pve1';
    my $local = { storage => 'local', type => 'dir', active => 1, shared => 0, avail => 1 << 40 };
    warn qq{Plugin "PVE::Storage::Custom::LunaPlugin" is implementing an older storage API\n} if $FAULT{"old-plugin-$NODE"};
    warn qq{Error loading storage plugin "PVE::Storage::Custom::LunaPlugin": too old\n} if $FAULT{"broken-plugin-$NODE"};
    return [grep { $_->{storage} eq ($options->{storage} // $_->{storage}) } $local, $vms];
}

sub api {
    my ($method, $path, @args) = @_;

    my $options = sub { (parse("output-format @_", @args))[0] };
    my $guests = $STATE->{guests};
    for ("$method $path") {
        if (m{^get /cluster/status$} && $options->()) {
            my @nodes = map { +{ type => 'node', name => $NODE_AT{$_}, ip => $_, online => 1, local => $NODE_AT{$_} eq $NODE ? 1 : 0 } } keys %NODE_AT;
            return [{ type => 'cluster', name => 'test' }, @nodes];
        }
        return [map { +{ vmid => $_, $guests->{$_}->%{qw(node type)}, $guests->{$_}->{config}->%{qw(tags lock)} } } keys %$guests]
            if m{^get /cluster/resources$} && $options->('type');
        return { type => 'luna', path => "$DIR/vms", content => 'images,rootdir' } if m{^get /storage/vms$} && $options->();
        return { type => 'dir', path => "$DIR/local", content => 'images' } if m{^get /storage/local$} && $options->();
        die "storage '$1' does not exist\n" if m{^get /storage/(.*)};
        return storages($options->('storage format content enabled')) if m{^get /nodes/$NODE/storage$};
        if (my ($type, $id) = m{^get /nodes/$NODE/(qemu|lxc)/(\d+)/config$}) {
            return $options->() && guest($id, $type)->{config};
        }
        return [{ upid => 'UPID:qmstart:' . $options->('vmid typefilter source limit')->{vmid} }] if m{^get /nodes/$NODE/tasks$};
        if (my ($id) = m{^get /nodes/$NODE/tasks/UPID:qmstart:(\d+)/log$}) {
            return $options->('limit') && [map { +{ t => $_ } } guest($id, 'qemu')->{start_log}->@*];
        }
        if (my ($id) = m{^create /nodes/$NODE/qemu/(\d+)/monitor$}) {
            require StandIn::Monitor;
            return StandIn::Monitor::run(guest($id, 'qemu'), $options->('command')->{command});
        }
    }
    die "No '$method' handler defined for '$path'\n";
}

sub luna {
    my ($command, @args) = @_;

    return "luna 0.0.0\n" if $command eq '--version';
    if ($command =~ m/^(?:protect|backup|vm)\z/) {
        require StandIn::Protection;
        return StandIn::Protection::run($command, @args);
    }
    die "error: unexpected arguments '@args'\n" if "@args" ne "--json $DIR/vms";
    if ($command eq 'doctor') {
        my @checks = qw(fstab boot-mount lvm-filter proxmox-plugin proxmox-storage proxmox-kernel on-evict);
        my %text = (subject => 'this host', found => 'it is not set', why => 'it matters', do => 'set it');
        return json([map { +{ %text, check => $_, state => $FAULT{"$_-$NODE"} ? 'warn' : 'ok' } } @checks]);
    }
    my $why_slow = $FAULT{"never-direct-$NODE"} ? 'multipath does not queue I/O' : undef;
    my @disks = map { +{ file => s/^vms:/images\//r, direct => is_direct(path_of($_)) ? 1 : 0, why_slow => $why_slow } } attached();
    my $free_bytes = (1 << 40) - ($FAULT{'loses-space'} && $STATE->{has_destroyed} ? 100 << 20 : 0);
    return json({ volume => { id => $FAULT{"other-volume-$NODE"} ? 'b2' : 'a1' }, disks => \@disks, space => { free_bytes => $free_bytes } });
}

sub ssh {
    my (@args) = @_;

    splice(@args, 0, 2) while $args[0] eq '-o';
    my ($login, undef, $line) = @args;
    $NODE = $NODE_AT{ $login =~ s/^root@//r } // die "ssh: Could not resolve hostname $login\n";
    return dispatch(map { s/'([^']*)'|\\(.)/$1 \/\/ $2/ger } $line =~ m/((?:'[^']*'|\\.|[^ '\\])+)/g);
}

# qemu-io with the commands 'length' and 'read'. An NBD export of the stand-in is read from the file behind it.
sub qemu_io {
    my (@args) = @_;

    my $exported = $STATE->{exports}->{"$NODE $args[-1]"};
    my $path = $exported // $args[-1];
    my ($device) = map { $STATE->{attached}->{$NODE}->{$_} } grep { $exported && path_of($_) eq $path } attached();
    open(my $file, '<', $path) or die "qemu-io: can't open device $path: $!\n";
    my $output = ((-s $file) >> 20) . " MiB\n";
    for my $command (@args) {
        my ($byte, $offset, $length) = $command =~ m/^read -q (?:-P (\d+) )?(\d+) (\d+)$/ or next;
        sysseek($file, $device && $FAULT{'wrong-mapping'} && is_direct($path) ? 0 : $offset, 0);
        sysread($file, my $data, $length);
        $device->{reads}++ if $device && $data =~ m/^[^\0]/;
        $output .= "Pattern verification failed at offset $offset, $length bytes\n" if defined($byte) && $data ne chr($byte) x $length;
    }
    close($file);
    return $output if $output !~ m/failed/;
    print $output;
    die "\n";
}

# Returns the standard output of a command.
sub dispatch {
    my ($program, @args) = @_;

    return ssh(@args) if $program eq 'ssh';
    open(my $log, '>>', "$DIR/commands") or die "cannot log: $!\n";
    print {$log} "$NODE $program @args\n";
    close($log);
    return json(api(@args)) . "\n" if $program eq 'pvesh';
    return luna(@args) if $program eq 'luna';
    return qemu_io(@args) if $program eq 'qemu-io';
    return path_of($args[1]) . "\n" if $program eq 'pvesm' && $args[0] eq 'path';
    die "findmnt: no such directory\n" if $program eq 'findmnt' && $FAULT{'not-mounted'};
    return json({ filesystems => [{ target => "$DIR/vms" }] }) if $program eq 'findmnt';
    return $FAULT{'keeps-loop'} ? "$DIR/vms/images/$STATE->{last_id}/vm-$STATE->{last_id}-disk-0.raw (deleted)\n" : '' if $program eq 'losetup';
    return "pve-manager: 9.1.1 (running version: 9.1.1/0)\n" if $program eq 'pveversion';
    return "a line of the journal\n" if $program eq 'journalctl';
    exec('/usr/bin/stat', @args) if $program eq 'stat';
    require StandIn::Guests;
    return StandIn::Guests::run($program, @args);
}

sub main {
    my ($program, @args) = @_;

    $STATE = Storable::retrieve("$DIR/state");
    my $output = eval { dispatch($program, @args) };
    print STDERR $@;
    Storable::store($STATE, "$DIR/state");
    print $output // '';
    return defined($output) ? 0 : 255;
}

1;
