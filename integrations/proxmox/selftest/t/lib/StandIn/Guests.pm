package StandIn::Guests;

# qm, pct and vzdump of the stand-in. The file system of a container is only a 'mark' and a size in its configuration.

use strict;
use warnings;

use StandIn::Monitor;

my $FAULT = \%StandIn::FAULT;

sub drives {
    my ($config) = @_;

    return grep { m/^(?:scsi\d|efidisk0|tpmstate0|ide2|rootfs)$/ } sort keys %$config;
}

sub volume {
    my ($config, $drive) = @_;

    return $config->{$drive} =~ s/,.*//r;
}

sub path {
    my ($config, $drive) = @_;

    return StandIn::path_of(volume($config, $drive));
}

sub copy {
    my ($from, $to, $is_thick) = @_;

    system('cp', $is_thick ? qw(--sparse=never --reflink=never) : '--sparse=always', $from, $to) == 0 or die "cannot copy $from\n";
    return;
}

# Points a drive to a new, empty volume. Returns its path.
sub allocate {
    my ($guest, $drive, $storage) = @_;

    mkdir("$StandIn::DIR/$storage/images/$guest->{id}");
    my $volume = "$storage:$guest->{id}/vm-$guest->{id}-disk-" . $guest->{disks}++ . '.raw';
    $guest->{config}->{$drive} =~ s/^[^,]*/$volume/;
    open(my $file, '>', StandIn::path_of($volume)) or die "cannot create $volume: $!\n";
    close($file);
    return StandIn::path_of($volume);
}

sub add_guest {
    my ($id, $type, %config) = @_;

    die "unable to create VM $id - VM $id already exists\n" if $StandIn::STATE->{guests}->{$id};
    $StandIn::STATE->{last_id} = $id;
    my $records = $StandIn::STATE->{records} //= {};
    $records->{"backup of $id by the policy"} = 1 if !$records->{"exclusion of $id"};
    # a description is stored as comment lines
    $config{description} =~ s/\n?\z/\n/ if $config{description};
    return $StandIn::STATE->{guests}->{$id} = { id => $id, type => $type, node => $StandIn::NODE, config => \%config, disks => 0 };
}

sub create {
    my ($type, $id, $options, $template) = @_;

    my $archive = delete($options->{archive}) // ($template && $template =~ m{^/} ? $template : undef);
    my $storage = delete $options->{storage};
    my $saved = $archive ? $StandIn::STATE->{archives}->{$archive} // die "can't find archive file '$archive'\n" : {};
    my $guest = add_guest($id, $type, %$saved, %$options);
    for my $drive (drives($guest->{config})) {
        if ($archive) {
            copy("$archive.$drive", allocate($guest, $drive, $storage));
            next;
        }
        my ($on, $gib) = $guest->{config}->{$drive} =~ m/^(\w+):(\d+(?:\.\d+)?|cloudinit)(?:,|$)/ or die "invalid drive $drive\n";
        truncate(allocate($guest, $drive, $on), $drive =~ m/^scsi/ ? $gib * (1 << 30) : 4096);
        $guest->{config}->{size_kib} = $gib << 20 if $drive eq 'rootfs';
    }
    return '';
}

sub start {
    my ($guest) = @_;

    my $config = $guest->{config};
    die "VM $guest->{id} is already running, or a template\n" if $guest->{is_running} || $config->{template};
    $guest->{is_running} = 1;
    for my $drive (grep { $config->{$_} =~ m/werror=stop/ && $config->{$_} !~ m/discard=on/ } drives($config)) {
        warn volume($config, $drive) . " is used as a file: no reservations\n" if $FAULT->{'no-bypass'};
        $StandIn::STATE->{attached}->{ $guest->{node} }->{ volume($config, $drive) } = { reads => 0 } if !$FAULT->{'no-bypass'} && !$FAULT->{'silent-file'};
    }
    return '';
}

sub stop {
    my ($guest) = @_;

    my $attached = $StandIn::STATE->{attached}->{ $guest->{node} };
    delete @$attached{ grep { m/-$guest->{id}-/ } keys %$attached };
    delete @$guest{qw(is_running socket)};
    return '';
}

sub snapshot {
    my ($guest, $options, $name) = @_;

    my $config = $guest->{config};
    copy(path($config, $_), path($config, $_) . "\@$name") for grep { m/^scsi/ } drives($config);
    $guest->{snapshots}->{$name} = { config => {%$config}, has_ram => $options->{vmstate} };
    return '';
}

sub delsnapshot {
    my ($guest, undef, $name) = @_;

    delete $guest->{snapshots}->{$name} or die "snapshot '$name' does not exist\n";
    unlink(map { path($guest->{config}, $_) . "\@$name" } drives($guest->{config}));
    return '';
}

sub rollback {
    my ($guest, undef, $name) = @_;

    my $snapshot = $guest->{snapshots}->{$name} // die "snapshot '$name' does not exist\n";
    my $is_elsewhere = $guest->{node} eq 'pve2';
    die "the disk is in use on pve1\n" if $is_elsewhere && $FAULT->{'refuses-rollback'};
    stop($guest);
    my $config = $guest->{config} = { $snapshot->{config}->%* };
    for my $drive (grep { m/^scsi/ } drives($config)) {
        if ($is_elsewhere && $drive eq 'scsi1' && $FAULT->{'half-rollback'}) {
            $config->{lock} = 'rollback';
            die "the disk is in use on pve1\n";
        }
        copy(path($config, $drive) . "\@$name", path($config, $drive));
    }
    return $snapshot->{has_ram} ? start($guest) : '';
}

sub migrate {
    my ($guest, $options, $target) = @_;

    my $was_running = $guest->{is_running};
    die "can't migrate running VM without --online\n" if $was_running && !$options->{online};
    die "target is local node.\n" if $target eq $guest->{node};
    $FAULT->{'keeps-device'} ? delete $guest->{is_running} : stop($guest);
    $guest->{node} = $target;
    StandIn::Monitor::write_at(path($guest->{config}, 'scsi1'), 1 << 20, "\0" x 512) if $FAULT->{'loses-mark'};
    # Proxmox VE keeps these lines in the start task on the target.
    $guest->{start_log} = [];
    local $SIG{__WARN__} = sub { push $guest->{start_log}->@*, split(/\n/, shift) };
    return $was_running ? start($guest) : '';
}

sub resize {
    my ($guest, undef, $drive, $size) = @_;

    my ($number, $unit) = $size =~ m/^\+(\d+)([MG])$/ or die "invalid size\n";
    my $bytes = $number << ($unit eq 'M' ? 20 : 30);
    my $path = path($guest->{config}, $drive);
    return '' if $drive ne 'rootfs' && truncate($path, $bytes + -s $path);
    $guest->{config}->{size_kib} += $bytes >> 10 if !$FAULT->{'silent-resize'};
    return '';
}

sub clone {
    my ($guest, $options, $id) = @_;

    my $name = $options->{snapname};
    my $source = $name ? $guest->{snapshots}->{$name}->{config} : $guest->{config};
    die "cannot clone TPM state while VM is running\n" if $source->{tpmstate0} && $guest->{is_running} && !$name;
    my $clone = add_guest($id, 'qemu', %$source, template => undef, $options->%{qw(name description)});
    my $is_thick = $options->{full} && $FAULT->{'thick-copy'};
    copy(path($source, $_) . ($name ? "\@$name" : ''), allocate($clone, $_, 'vms'), $is_thick && $_ eq 'scsi0') for drives($source);
    $clone->{node} = $options->{target} // $guest->{node};
    return '';
}

sub move {
    my ($guest, undef, $drive, $storage) = @_;

    die "you can't move a disk with snapshots and delete the source\n" if keys $guest->{snapshots}->%*;
    my $old = path($guest->{config}, $drive);
    rename($old, allocate($guest, $drive, $storage)) or die "cannot move $old: $!\n";
    return '';
}

sub template {
    my ($guest) = @_;

    die "you can't convert a running VM, or one with snapshots\n" if $guest->{is_running} || keys $guest->{snapshots}->%*;
    my $config = $guest->{config};
    for my $drive (drives($config)) {
        my $old = path($config, $drive);
        $config->{$drive} =~ s{/vm-}{/base-};
        rename($old, path($config, $drive));
    }
    $config->{template} = 1;
    return '';
}

sub destroy {
    my ($guest) = @_;

    die "VM $guest->{id} is running - destroy failed\n" if $guest->{is_running};
    die "the storage is busy\n" if $FAULT->{'keeps-container'} && $guest->{type} eq 'lxc';
    for my $path (map { path($guest->{config}, $_) } drives($guest->{config})) {
        unlink($path, $FAULT->{'keeps-snapshots'} ? () : map { "$path\@$_" } keys $guest->{snapshots}->%*);
    }
    rmdir("$StandIn::DIR/vms/images/$guest->{id}");
    delete $StandIn::STATE->{guests}->{ $guest->{id} };
    $StandIn::STATE->{has_destroyed} = 1;
    return '';
}

sub exec_in {
    my ($guest, undef, @command) = @_;

    die "container '$guest->{id}' not running!\n" if !$guest->{is_running};
    my $config = $guest->{config};
    return "Filesystem 1024-blocks Used Available Capacity Mounted on\n/dev/loop0 $config->{size_kib} 8 9 1% /\n" if $command[0] eq 'df';
    return "$config->{mark}\n" if $command[0] eq 'cat';
    ($config->{mark}) = "@command" =~ m/^sh -c echo (\w+) >/ or die "unknown command @command\n";
    return '';
}

sub vzdump {
    my (@args) = @_;

    my ($options, $id) = StandIn::parse('dumpdir mode compress script remove notification-mode mailnotification lockwait fleecing', @args);
    my $guest = $StandIn::STATE->{guests}->{$id};
    my $archive = "$options->{dumpdir}/vzdump-$guest->{type}-$id-" . keys($StandIn::STATE->{archives}->%*) . '.zst';
    copy(path($guest->{config}, $_), "$archive.$_") for drives($guest->{config});
    $StandIn::STATE->{archives}->{$archive} = { $guest->{config}->%* };
    my $mode = $FAULT->{'suspends'} ? 'suspend' : $guest->{is_running} ? $options->{mode} : 'stop';
    return "INFO: backup mode: $mode\nINFO: creating vzdump archive '$archive'\nINFO: transferred 256.00 MiB in <1 seconds\n";
}

my $VM_OPTIONS = 'description name tags memory scsihw kvm bios scsi0 scsi1 efidisk0 tpmstate0 ide2 archive storage';
my %COMMANDS = (
    'qm create' => { options => $VM_OPTIONS },
    'pct create' => { options => 'description hostname tags memory rootfs unprivileged' },
    'pct restore' => { options => 'description storage' },
    'qm snapshot' => { run => \&snapshot, options => 'vmstate' },
    'qm delsnapshot' => { run => \&delsnapshot },
    'qm migrate' => { run => \&migrate, options => 'online' },
    'qm clone' => { run => \&clone, options => 'description name full snapname target' },
    'qm disk move' => { run => \&move, options => 'format delete' },
    'qm disk resize' => { run => \&resize },
    'qm template' => { run => \&template },
    'qm set' => { run => sub { $_[0]->{config}->{description} = "$_[1]->{description}\n"; '' }, options => 'description' },
    'qm showcmd' => { run => sub { "/usr/bin/kvm\n" } },
    'pct snapshot' => { run => \&snapshot },
    'pct resize' => { run => \&resize },
    'pct exec' => { run => \&exec_in },
    'qm stop' => { run => \&stop },
    'pct stop' => { run => sub { $_[0]->{is_running} ? stop(@_) : die "CT $_[0]->{id} not running\n" } },
    map {
        (
            "$_ start" => { run => \&start },
            "$_ rollback" => { run => \&rollback },
            "$_ destroy" => { run => \&destroy },
            "$_ unlock" => { run => sub { delete $_[0]->{config}->{lock}; '' } },
        )
    } qw(qm pct),
);

sub run {
    my ($program, @args) = @_;

    return vzdump(@args) if $program eq 'vzdump';
    my $name = join(' ', $program, splice(@args, 0, $args[0] eq 'disk' ? 2 : 1));
    my $command = $COMMANDS{$name} // die "ERROR: unknown command '$name'\n";
    my ($options, $id, @words) = StandIn::parse($command->{options} // '', @args);
    my $type = $program eq 'qm' ? 'qemu' : 'lxc';
    die "no space left\n" if $FAULT->{'no-copies'} && $name eq 'qm create' && !$options->{bios};
    return create($type, $id, $options, @words) if !$command->{run};
    my $guest = StandIn::guest($id, $type);
    die "VM is locked ($guest->{config}->{lock})\n" if $guest->{config}->{lock} && $name !~ m/unlock/;
    # Ctrl-C at a terminal goes to the whole foreground process group.
    kill('INT', -getpgrp(getppid())) if $FAULT->{'ctrl-c'} && $name eq 'qm migrate';
    return $command->{run}->($guest, $options, @words);
}

1;
