package Node;

# Stand-in for tests: a Proxmox VE node with a real Luna mount. Each method makes the calls into the plugin that Proxmox VE makes for one
# operation, in the same order. docs/internals/assumptions.md names the sources.
#
# A guest is a hash: its 'vmid', its 'disks' (volume names), and its 'lock'. A running VM is one open file for each disk.

use strict;
use warnings;

use Cwd qw(getcwd);
use Exporter qw(import);
use File::Temp qw(tempdir);
use Test::More;

our @EXPORT_OK = qw(luna_or_skip run temporary_dir);

my $plugin = 'PVE::Storage::Custom::LunaPlugin';
my $luna;
my $dir;
my %is_mounted;

END {
    local $? = $?;
    local $ENV{PATH} = '/usr/sbin:/usr/bin:/sbin:/bin';
    # Only a test that has died leaves mounts, perhaps with open files.
    system($luna, 'umount', '--lazy', '--force', $_) for keys %is_mounted;
}

# Loads the plugin, and returns the path of the real luna. The caller must have set a safe PATH.
sub luna_or_skip {
    ($luna) = ($ENV{LUNA_BIN} // '') =~ m!^(/.+)$!;
    plan(skip_all => 'LUNA_BIN is not set to an absolute path') if !$luna;
    plan(skip_all => 'only root can mount') if $>;
    delete @ENV{qw(IFS CDPATH ENV BASH_ENV)};
    my ($module) = (getcwd() . '/LunaPlugin.pm') =~ m/^(.*)$/;
    require $module;
    $plugin->register();
    $dir = tempdir(CLEANUP => 1);
    no warnings 'once';
    @PVE::Storage::Custom::Luna::Command::PROGRAMS = ($luna);
    $PVE::Storage::Custom::Luna::Child::RUN_DIR = $dir;
    $PVE::Storage::Custom::Luna::Drives::NODES_DIR = "$dir/nodes";
    return $luna;
}

sub temporary_dir {
    return $dir;
}

# Runs a command, and returns the first line of its output, untainted.
sub run {
    my (@command) = @_;

    open(my $output, '-|', @command) or die "cannot run '@command' - $!\n";
    my @lines = <$output>;
    close($output) or die "'@command' failed\n";
    my ($first) = ($lines[0] // '') =~ m/^(.*)/;
    return $first;
}

sub mount {
    my ($class, $name, $lun) = @_;

    my $path = "$dir/$name";
    mkdir($path);
    run($luna, 'mount', $lun, $path, '--name', $name, '--listen', '127.0.0.1:0', '--log', "$dir/$name.log");
    $is_mounted{$path} = 1;
    return bless { scfg => { type => 'luna', path => $path, content => { images => 1, rootdir => 1 } }, open_files => {} }, $class;
}

sub unmount {
    my ($self) = @_;

    run($luna, 'umount', $self->{scfg}->{path});
    delete $is_mounted{ $self->{scfg}->{path} };
    return;
}

# Calls a method of the plugin. Some take the name of the storage first, and the others its configuration.
sub call {
    my ($self, $method, @args) = @_;

    my $takes_name_first = $method =~ m/activate|^(?:alloc_|free_|list_|map_|check_|create_base|status|volume_qemu)/;
    return $plugin->$method($takes_name_first ? ('vms', $self->{scfg}) : ($self->{scfg}, 'vms'), @args);
}

sub path {
    my ($self, $disk, $snapshot) = @_;

    return scalar($plugin->path($self->{scfg}, $disk, 'vms', $snapshot));
}

sub has_feature {
    my ($self, $feature, @args) = @_;

    return $plugin->volume_has_feature($self->{scfg}, $feature, 'vms', @args);
}

sub activate_storage {
    my ($self, $cache) = @_;

    $self->call('check_connection') or die "storage 'vms' is not online\n";
    return $self->call('activate_storage', $cache // {});
}

sub activate {
    my ($self, $disks, $snapshot, $hints) = @_;

    $self->activate_storage();
    $self->call('activate_volume', $_, $snapshot, {}, $hints) for @$disks;
    return;
}

# What pvestatd does every ten seconds.
sub status {
    my ($self) = @_;

    my $cache = {};
    $self->activate_storage($cache);
    return $self->call('status', $cache);
}

# pvesm list
sub list {
    my ($self) = @_;

    $self->activate_storage();
    return [sort map { $_->{volid} =~ s/^vms://r } $self->call('list_volumes', undef, ['images'])->@*];
}

sub allocate {
    my ($self, $vmid, $format, $kib) = @_;

    $self->activate_storage();
    return $self->call('alloc_image', $vmid, $format, undef, $kib);
}

sub create {
    my ($self, $vmid, @kib) = @_;

    return { vmid => $vmid, disks => [map { $self->allocate($vmid, 'raw', $_) } @kib] };
}

sub is_running {
    my ($self, $guest) = @_;

    return $self->{open_files}->{ $guest->{vmid} } ? $$ : undef;
}

sub start {
    my ($self, $guest) = @_;

    die "VM is locked ($guest->{lock})\n" if $guest->{lock};
    $self->activate($guest->{disks}, undef, { 'plugin-may-deactivate-volume' => 1 });
    for my $disk ($guest->{disks}->@*) {
        my $options = $self->call('qemu_blockdev_options', $disk, 'pc-i440fx-10.0+pve0', { hints => {} });
        open(my $file, '+<', $options->{filename}) or die "cannot open '$options->{filename}' - $!\n";
        push $self->{open_files}->{ $guest->{vmid} }->@*, $file;
    }
    return;
}

# The running VM writes a text to the start of each disk.
sub write_disks {
    my ($self, $guest, $text) = @_;

    for my $file ($self->{open_files}->{ $guest->{vmid} }->@*) {
        sysseek($file, 0, 0);
        syswrite($file, pack('A4096', $text)) == 4096 or die "cannot write a disk - $!\n";
    }
    return;
}

sub stop {
    my ($self, $guest) = @_;

    delete $self->{open_files}->{ $guest->{vmid} };
    $self->call('deactivate_volume', $_, undef, {}) for $guest->{disks}->@*;
    return;
}

# The source only warns if check_connection returns false, but an error ends the migration.
sub migrate {
    my ($self, $guest, $target) = @_;

    $self->call('check_connection');
    return if !$self->is_running($guest);
    $target->start($guest);
    return $self->stop($guest);
}

sub snapshot {
    my ($self, $guest, $name) = @_;

    $self->has_feature('snapshot', $_, undef, $self->is_running($guest)) or die "no snapshot feature\n" for $guest->{disks}->@*;
    $self->activate_storage();
    for my $disk ($guest->{disks}->@*) {
        $self->call('volume_qemu_snapshot_method', $disk) eq 'storage' or die "QEMU would make the snapshot\n";
        $self->call('volume_snapshot', $disk, $name);
    }
    return;
}

# After an error, nothing is undone, and the lock stays.
sub rollback {
    my ($self, $guest, $name) = @_;

    $self->activate_storage();
    $self->call('volume_rollback_is_possible', $_, $name) for $guest->{disks}->@*;
    $self->stop($guest) if $self->is_running($guest);
    $guest->{lock} = 'rollback';
    for my $disk ($guest->{disks}->@*) {
        $self->call('volume_rollback_is_possible', $disk, $name);
        $self->call('volume_snapshot_rollback', $disk, $name);
    }
    delete $guest->{lock};
    return;
}

sub delete_snapshot {
    my ($self, $guest, $name) = @_;

    $guest->{lock} = 'snapshot-delete';
    $self->call('volume_snapshot_delete', $_, $name, $self->is_running($guest)) for $guest->{disks}->@*;
    delete $guest->{lock};
    return;
}

# QEMU grows the file of a running VM itself.
sub resize {
    my ($self, $guest, $index, $bytes) = @_;

    my $disk = $guest->{disks}->[$index];
    $self->activate([$disk]);
    die "shrinking is not supported\n" if $bytes < $self->call('volume_size_info', $disk, 5);
    $self->call('volume_resize', $disk, $bytes, $self->is_running($guest));
    return if !$self->is_running($guest);
    truncate($self->{open_files}->{ $guest->{vmid} }->[$index], $bytes) or die "cannot grow a disk - $!\n";
    return;
}

sub make_template {
    my ($self, $guest) = @_;

    for my $disk ($guest->{disks}->@*) {
        $self->has_feature('template', $disk) or die "no template feature\n";
        $self->activate_storage();
        $disk = $self->call('create_base', $disk);
    }
    return;
}

# For a container, 'is_mounted' says that it runs.
sub linked_clone {
    my ($self, $guest, $vmid, $snapshot) = @_;

    my $running = $guest->{is_mounted} // $self->is_running($guest);
    my @options = defined($guest->{is_mounted}) ? { valid_target_formats => ['raw', 'subvol'] } : ();
    $self->has_feature('clone', $_, $snapshot, $running, @options) or die "no linked clone feature\n" for $guest->{disks}->@*;
    $self->activate($guest->{disks}, $snapshot);
    return { vmid => $vmid, disks => [map { $self->call('clone_image', $_, $vmid, $snapshot) } $guest->{disks}->@*] };
}

# Proxmox VE neither deactivates the disks nor deletes their snapshots first.
sub destroy {
    my ($self, $guest) = @_;

    for my $disk ($guest->{disks}->@*) {
        $self->activate_storage();
        $self->call('free_image', $disk, ($plugin->parse_volname($disk))[5, 6]);
    }
    return;
}

1;
