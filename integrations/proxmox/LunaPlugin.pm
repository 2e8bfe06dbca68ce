package PVE::Storage::Custom::LunaPlugin;

# Storage type 'luna' of Proxmox VE: disks on a mounted Luna volume.
#
# Raw disks have instant snapshots, rollbacks and clones, which the luna program makes. The snapshot NAME of a disk is the file
# DISK@NAME beside it. Everything else is inherited from the storage type 'dir', and so are disks in other formats.
#
# The volume is mounted by the system, not by this plugin. If it is not mounted, the storage is offline: a write would fill the
# root file system of the host, and the disk would be missing on the other hosts.
#
# QEMU gets a raw disk as a block device (luna attach) where that is safe, and otherwise as a file. All other programs get the file.
#
# Invariant: activating the storage, its status and its listings never block on the mount, because pvestatd serves the whole node.
# A task waits for a path failover or the recovery of a host rather than fail halfway, but it can be stopped meanwhile.

use strict;
use warnings;

use File::Basename qw(basename dirname);
use File::Path qw(make_path);
use File::stat ();
use IO::Handle ();

use PVE::Storage::Custom::Luna::Child qw(run_in_child);
use PVE::Storage::Custom::Luna::Command qw(luna);
use PVE::Storage::Custom::Luna::Deletion qw(assert_not_held delete_snapshots is_auxiliary is_scheduled remove_saved_configuration);
use PVE::Storage::Custom::Luna::Devices qw(attach attach_with_bypass detach device_of);
use PVE::Storage::Custom::Luna::Drives qw(drives_using is_hard_disk is_hot_plugged uses_io_uring why_file_only);
use PVE::Storage::Custom::Luna::Mount qw(assert_usable daemon_status is_task mount_point);
use PVE::Storage::DirPlugin;
use PVE::Storage::Plugin;
use PVE::Tools qw(run_command);

use base qw(PVE::Storage::DirPlugin);

# The newest version of the storage interface that this plugin was written for.
use constant API_VERSION => 17;

# From this version on, activate_volume gets hints.
use constant MIN_API_WITH_HINTS => 13;

# How long activation and status wait for the mount before they go on without it.
our $PROBE_TIMEOUT_S = 3;

# How long a listing may make no progress: longer than the recovery of a failed host, but shorter than the web interface waits.
our $LIST_TIMEOUT_S = 25;

# The same for a task. It outlasts the recovery of a failed node with the longest settings that HA allows.
our $TASK_LIST_TIMEOUT_S = 120;

# Whether the caller needs all formats that an image may have, and not only those that are offered for new images.
our $NEEDS_ALL_FORMATS = 0;

# The volumes that this process has activated in order to start a VM.
my %is_starting;

# All hosts see the same volume, so the administrator need not set 'shared'.
push @PVE::Storage::Plugin::SHARED_STORAGE, 'luna' if !grep { $_ eq 'luna' } @PVE::Storage::Plugin::SHARED_STORAGE;

# Configuration

# Proxmox VE rejects plugins with a newer version than its own, and accepts older ones.
sub api {
    my $core = eval { PVE::Storage::APIVER() } // API_VERSION;
    return $core < API_VERSION ? $core : API_VERSION;
}

sub type {
    return 'luna';
}

# Proxmox VE keeps the plugindata that it reads here, to check the option 'format' and to list images.
sub register {
    my ($class) = @_;

    local $NEEDS_ALL_FORMATS = 1;
    return $class->SUPER::register();
}

# The web interface preselects qcow2 if a storage offers it, but only raw images get Luna's snapshots, clones and kernel bypass.
# Proxmox VE 8 reads the offered formats from here, and later versions from get_formats.
sub plugindata {
    return {
        content => [
            { images => 1, rootdir => 1, vztmpl => 1, iso => 1, backup => 1, snippets => 1, none => 1, import => 1 },
            { images => 1, rootdir => 1 },
        ],
        format => [{ raw => 1, $NEEDS_ALL_FORMATS ? (qcow2 => 1, vmdk => 1) : () }, 'raw'],
        'sensitive-properties' => {},
        # The web interface builds its dialog for this storage type from these.
        meta => { 'display-name' => 'Luna' },
        'advanced-properties' => { map { $_ => 1 } qw(luna-direct luna-accept-write-errors) },
        'hidden-properties' => { map { $_ => 1 } qw(shared is_mountpoint) },
    };
}

sub get_formats {
    my ($class, $scfg, $storeid) = @_;

    my $default = $scfg->{format} || 'raw';
    return { default => $default, valid => { $class->plugindata()->{format}->[0]->%*, $default => 1 } };
}

# Only new properties may be listed here. A property that two plugins define stops the whole storage layer.
sub properties {
    return {
        'luna-direct' => {
            description => 'Give raw disks to virtual machines as block devices, which are faster than files, where that is safe.',
            type => 'boolean',
            default => 1,
        },
        'luna-accept-write-errors' => {
            description => 'Use block devices even for drives without werror=stop. Guests may get write errors when a path is added.',
            type => 'boolean',
            default => 0,
        },
    };
}

# The options of 'dir' in this version of Proxmox VE. An option that it does not know would stop the whole storage layer, too.
sub options {
    my ($class) = @_;

    my %options = $class->SUPER::options()->%*;
    # Luna's snapshots are not chains of files. 'shared' and 'is_mountpoint' are accepted, but always apply.
    delete $options{'snapshot-as-volume-chain'};
    return { %options, map { $_ => { optional => 1 } } keys $class->properties()->%* };
}

# The configuration for inherited methods.
sub as_dir {
    my ($scfg) = @_;

    # Preallocating the metadata of a large qcow2 image takes longer than Proxmox VE waits for an allocation or a resize.
    my %config = (preallocation => 'off', %$scfg);
    # The plugin has its own check, which also allows a subdirectory of the mount.
    delete $config{is_mountpoint};
    return \%config;
}

# The mount

# Runs code that reads the mount, and returns a reference to its results, or undef if it is stuck. Dies if the volume becomes unusable.
sub without_blocking {
    my ($storeid, $scfg, %job) = @_;

    my $check = sub { assert_usable($storeid, $scfg) if defined(mount_point($scfg)) };
    return run_in_child(%job, name => "$job{name}$scfg->{path}", check => $check, may_wait => is_task());
}

# The check of the mount is here, and not in check_connection. That method can give a reason only by dying, and a migration calls it on
# the source node: HA could then no longer move a stopped guest away from a node that has lost the volume.
sub activate_storage {
    my ($class, $storeid, $scfg, $cache) = @_;

    # before the inherited method, which creates directories
    assert_usable($storeid, $scfg, $cache);
    # If this is stuck although the volume is usable, it waits for the recovery of another host. That must not prevent the start of a VM.
    my $create_directories = sub {
        # The wait must happen here, because the inherited method takes a directory for missing if it has to wait for 2 s.
        stat($scfg->{path});
        $class->SUPER::activate_storage($storeid, as_dir($scfg), $cache);
        return;
    };
    without_blocking($storeid, $scfg, name => 'activate', code => $create_directories, timeout_s => $PROBE_TIMEOUT_S);
    return;
}

sub status {
    my ($class, $storeid, $scfg, $cache) = @_;

    my $dir = mount_point($scfg, $cache);
    return undef if !defined($dir);
    my $space = assert_usable($storeid, $scfg, $cache)->{space};
    # A subdirectory may have a quota, which only the mount reports.
    if ($scfg->{path} ne $dir) {
        my $measure = sub { $class->SUPER::status($storeid, as_dir($scfg), $cache) };
        my $status = without_blocking($storeid, $scfg, name => 'df', code => $measure, timeout_s => $PROBE_TIMEOUT_S);
        return @$status if $status && $status->[0];
    }
    return ($space->{total_bytes}, $space->{free_bytes}, $space->{total_bytes} - $space->{free_bytes}, 1);
}

# A disk that is marked as damaged cannot be read. That must not end a listing, which Proxmox VE also needs to restore or delete the disk.
sub tolerating_damage {
    my ($file_size_info) = @_;

    return sub {
        my ($path, $timeout, $format, @rest) = @_;

        my @info = eval { $file_size_info->($path, $timeout, $format, @rest) };
        if (my $error = $@) {
            my $stat = $error =~ m!Input/output error! && File::stat::stat($path) or die $error;
            @info = ($stat->size, $format, $stat->blocks * 512, undef, $stat->ctime);
        }
        return wantarray ? @info : $info[0];
    };
}

sub listing {
    my ($storeid, $scfg, $code) = @_;

    local $NEEDS_ALL_FORMATS = 1;
    my $file_size_info = tolerating_damage(\&PVE::Storage::Plugin::file_size_info);
    local *PVE::Storage::Plugin::file_size_info = $file_size_info;
    # A task lists the images to name a new disk. It must not fail because a listing for the web interface is stuck.
    my %patience = is_task() ? (is_needed => 1, timeout_s => $TASK_LIST_TIMEOUT_S) : (timeout_s => $LIST_TIMEOUT_S);
    my $results = without_blocking($storeid, $scfg, name => 'list', code => $code, %patience)
        or die "cannot list storage '$storeid': '$scfg->{path}' does not respond; see 'luna status', and try again\n";
    return $results->[0];
}

sub list_volumes {
    my ($class, $storeid, $scfg, @rest) = @_;

    return listing($storeid, $scfg, sub { $class->SUPER::list_volumes($storeid, $scfg, @rest) });
}

sub list_images {
    my ($class, $storeid, $scfg, @rest) = @_;

    return listing($storeid, $scfg, sub { $class->SUPER::list_images($storeid, $scfg, @rest) });
}

# The identifier of the volume: the same on all hosts, and different for each volume.
sub get_identity {
    my ($class, $scfg, $storeid) = @_;

    return daemon_status($storeid, $scfg)->{volume}->{id};
}

# Helpers for disks

# From API version 17 on, the base class tells the kinds of guest volumes apart.
sub is_guest_volume {
    my ($vtype) = @_;

    return scalar(grep { $_ eq $vtype } qw(images vm-vol vm-state ct-vol));
}

sub is_raw {
    my ($class, $volname) = @_;

    my ($vtype, $format) = ($class->parse_volname($volname))[0, 6];
    return is_guest_volume($vtype) && $format eq 'raw';
}

# The snapshots of a disk file, as a hash: name => path.
sub snapshots {
    my ($path) = @_;

    my ($dir, $disk) = (dirname($path), basename($path));
    my $handle;
    if (!opendir($handle, $dir)) {
        return {} if $!{ENOENT};
        die "cannot list '$dir' - $!\n";
    }
    # the match also untaints the names: the daemons of Proxmox VE run with -T
    my %found = map { m!^\Q$disk\E\@([^/]+)$! ? ($1 => "$path\@$1") : () } readdir($handle);
    closedir($handle);
    return \%found;
}

# Proxmox VE records a new name or size in the configuration at once. Another node must find it even if this one fails the next moment.
# The change has been made by now, so an error is only a warning.
sub make_durable {
    my ($path) = @_;

    for my $name ($path, dirname($path)) {
        my $handle;
        warn "sync '$name' failed - $!\n" if !(open($handle, '<', $name) && $handle->sync() && close($handle));
    }
    return;
}

# Renames a disk and then its snapshots. After the first rename the caller must learn the new name, so later errors only warn.
sub move_disk {
    my ($from, $to) = @_;

    my $snapshots = snapshots($from);
    die "disk image '$to' already exists\n" if -e $to;
    assert_not_held("rename '$from'", values %$snapshots);
    detach($from);
    rename($from, $to) or die "rename '$from' to '$to' failed - $!\n";
    for my $name (sort keys %$snapshots) {
        rename($snapshots->{$name}, "$to\@$name") or warn "rename '$snapshots->{$name}' to '$to\@$name' failed - $!\n";
    }
    make_durable($to);
    return;
}

# Disks as block devices

# Only the start of a VM passes this hint.
sub activate_volume {
    my ($class, $storeid, $scfg, $volname, $snapname, $cache, $hints, @rest) = @_;

    $is_starting{"$storeid:$volname"} = $hints && $hints->{'plugin-may-deactivate-volume'} if !$snapname;
    return $class->SUPER::activate_volume($storeid, $scfg, $volname, $snapname, $cache, $hints, @rest);
}

# Writes a line to the task log. Standard output is reserved for the result of commands such as 'qm showcmd'.
sub log_note {
    my ($line) = @_;

    print STDERR "$line\n";
    return;
}

# Attaches an image for these drives, and returns the device. If they must use the file, it logs the reason and returns nothing.
sub attach_for {
    my ($storeid, $scfg, $volid, $path, @drives) = @_;

    # First the reason that no setting can change, so that nobody is advised to edit drives or LVM's filter in vain.
    my $fencing = daemon_status($storeid, $scfg)->{rung}->{name} // 'unknown';
    my @reasons = $fencing eq 'reservation' ? () : "kernel bypass needs persistent reservations, but the fencing method is '$fencing'";
    push @reasons, grep { $_ } map { why_file_only($_, $scfg->{'luna-accept-write-errors'}) } @drives;
    if (@reasons) {
        log_note("$volid is used as a file: $reasons[0]");
        return;
    }
    my $device = attach_with_bypass($path);
    if (my ($drive) = grep { uses_io_uring($_) } @drives) {
        log_note("$volid uses kernel bypass; set aio=native on $drive->{key}, because io_uring hands each request to a worker thread");
    }
    return $device;
}

# Returns the device that QEMU is to use for a raw image, or nothing for the file.
sub choose_device {
    my ($class, $storeid, $scfg, $volname) = @_;

    my $volid = "$storeid:$volname";
    my $path = $class->filesystem_path($scfg, $volname);
    # The target of a mirror job and the fleecing image of a backup are in no drive, so their settings are unknown.
    my @drives = drives_using($volid);
    return if !@drives || grep { !is_hard_disk($_) } @drives;

    my $is_start = $is_starting{$volid} || $class->api() < MIN_API_WITH_HINTS;
    my $is_hot_plug = grep { is_hot_plugged($_) } @drives;
    return attach_for($storeid, $scfg, $volid, $path, @drives) if $is_start || $is_hot_plug;

    # 'qm showcmd' asks too, and nothing would remove a device that is created for it.
    return if grep { why_file_only($_, $scfg->{'luna-accept-write-errors'}) } @drives;
    return device_of($path);
}

# The disk is attached here and not in activate_volume. Proxmox VE also activates disks for containers, for qemu-img and for machine
# versions that open the file, and often does not deactivate them.
sub qemu_blockdev_options {
    my ($class, $scfg, $storeid, $volname, $machine_version, $options) = @_;

    my $file = $class->SUPER::qemu_blockdev_options($scfg, $storeid, $volname, $machine_version, $options);
    return $file if !($scfg->{'luna-direct'} // 1) || defined($options->{'snapshot-name'});
    my $is_base = ($class->parse_volname($volname))[5];
    return $file if $is_base || !$class->is_raw($volname) || $volname =~ m/-cloudinit\.raw$/;

    my $device = eval { $class->choose_device($storeid, $scfg, $volname) };
    if ($@) {
        my ($reason) = $@ =~ m/^(?:error: )?(.*)/i;
        warn "$storeid:$volname is used as a file: $reason\n";
    }
    return $device ? { driver => 'host_device', filename => $device } : $file;
}

# Also without the option luna-direct: it may have been switched off while the virtual machine ran.
sub deactivate_volume {
    my ($class, $storeid, $scfg, $volname, $snapname, @rest) = @_;

    if (!$snapname && $class->is_raw($volname)) {
        delete $is_starting{"$storeid:$volname"};
        # no error: another virtual machine may have the same disk
        eval { detach(scalar($class->filesystem_path($scfg, $volname))); 1 } or warn $@;
    }
    return $class->SUPER::deactivate_volume($storeid, $scfg, $volname, $snapname, @rest);
}

# QEMU grows a file by itself, but not a device. That must have the new size when Proxmox VE tells QEMU, right after this method.
sub volume_resize {
    my ($class, $scfg, $storeid, $volname, $size, $running, $snapname, @rest) = @_;

    if (!$snapname && $class->is_raw($volname)) {
        my $path = $class->filesystem_path($scfg, $volname);
        if (!$running) {
            detach($path);
        } elsif (device_of($path)) {
            my $stat = File::stat::stat($path) or die "stat '$path' failed - $!\n";
            die "cannot shrink '$path' while it is in use\n" if $size < $stat->size;
            truncate($path, $size) or die "resize of '$path' failed - $!\n";
            # without --direct: QEMU has the device, also if it has become slow
            eval { attach($path); 1 } or die "'$path' has grown, but the virtual machine sees that only after its next start: $@";
        }
    }
    my $result = $class->resize_file(as_dir($scfg), $storeid, $volname, $size, $running, $snapname, @rest);
    make_durable(scalar($class->filesystem_path($scfg, $volname)));
    return $result;
}

# Disks

# The inherited method gives qemu-img 10 s. But if a node fails that has only listed the image, a resize must wait longer for its recovery.
sub resize_file {
    my ($class, $scfg, $storeid, $volname, @request) = @_;

    my ($size, $running, $snapname) = @request;
    my ($format) = $volname =~ m/\.(raw|qcow2)$/;
    my $is_plain = $format && !$running && !$snapname && $scfg->{preallocation} eq 'off';
    return $class->SUPER::volume_resize($scfg, $storeid, $volname, @request) if !$is_plain || !is_task();
    run_command(['/usr/bin/qemu-img', 'resize', '-f', $format, scalar($class->filesystem_path($scfg, $volname)), $size]);
    return undef;
}

# Backups, clones and resizes allow 3 to 10 s for this, which is less than a path failover may take.
sub volume_size_info {
    my ($class, $scfg, $storeid, $volname, $timeout, @rest) = @_;

    return $class->SUPER::volume_size_info($scfg, $storeid, $volname, is_task() ? undef : $timeout, @rest);
}

sub filesystem_path {
    my ($class, $scfg, $volname, $snapname) = @_;

    return $class->SUPER::filesystem_path($scfg, $volname, $snapname) if !defined($snapname) || !$class->is_raw($volname);
    my ($path, $vmid, $vtype) = $class->SUPER::filesystem_path($scfg, $volname);
    $path .= "\@$snapname";
    return wantarray ? ($path, $vmid, $vtype) : $path;
}

sub alloc_image {
    my ($class, $storeid, $scfg, $vmid, $format, @rest) = @_;

    # Proxmox VE asks for a directory if a container disk has the size 0, although the format is not offered. It would never be listed.
    die "storage '$storeid' cannot hold a container disk of size 0 (format subvol); specify a size\n" if $format eq 'subvol';
    my $volname = $class->SUPER::alloc_image($storeid, as_dir($scfg), $vmid, $format, @rest);
    make_durable(scalar($class->filesystem_path($scfg, $volname)));
    return $volname;
}

# Whether the volume retains deleted images. If the daemon does not say, it is safer to assume so.
sub has_undelete {
    my ($storeid, $scfg) = @_;

    my $status = eval { daemon_status($storeid, $scfg) } or return 1;
    return $status->{settings}->{undelete} ? 1 : 0;
}

sub free_image {
    my ($class, $storeid, $scfg, $volname, $is_base, $format) = @_;

    my ($path, undef, $vtype) = $class->filesystem_path($scfg, $volname);
    return $class->SUPER::free_image($storeid, $scfg, $volname, $is_base, $format) if !is_guest_volume($vtype);
    my $retains = has_undelete($storeid, $scfg);
    my @snapshots = values snapshots($path)->%*;
    # In other formats, none of these files belongs to Proxmox VE, so only those go whose deletion loses nothing at once.
    @snapshots = grep { is_scheduled($_) && ($retains || is_auxiliary($path)) } @snapshots if !$class->is_raw($volname);
    assert_not_held("delete '$path'", @snapshots, $is_base ? () : $path);
    # a device would keep the space of the deleted file
    detach($path) if $class->is_raw($volname);
    # snapshots first: without their disk nothing would ever delete them
    delete_snapshots($path, $retains && !is_auxiliary($path), @snapshots);
    my $worker = $class->SUPER::free_image($storeid, $scfg, $volname, $is_base, $format);
    remove_saved_configuration(dirname($path), $retains);
    return $worker;
}

# Turns a disk into a template.
sub create_base {
    my ($class, $storeid, $scfg, $volname) = @_;

    return $class->SUPER::create_base($storeid, $scfg, $volname) if !$class->is_raw($volname);
    my ($name, $vmid, $is_base) = ($class->parse_volname($volname))[1, 2, 5];
    die "create_base not possible with base image\n" if $is_base;
    my $new_volname = "$vmid/" . ($name =~ s/^vm-/base-/r);
    my $path = $class->filesystem_path($scfg, $new_volname);
    move_disk(scalar($class->filesystem_path($scfg, $volname)), $path);
    chmod(0444, $path) or warn "chmod '$path' failed - $!\n";
    # 'dir' protects its templates in the same way, and its free_image clears the flag
    eval { run_command(['/usr/bin/chattr', '+i', $path]); 1 } or log_note("$path is not protected against root: $@");
    return $new_volname;
}

# A clone shares blocks with its source but does not depend on it, so the new name does not mention the source.
sub clone_image {
    my ($class, $scfg, $storeid, $volname, $vmid, $snap) = @_;

    return $class->SUPER::clone_image($scfg, $storeid, $volname, $vmid, $snap) if !$class->is_raw($volname);
    my $source = $class->filesystem_path($scfg, $volname, $snap);
    make_path($class->get_subdir($scfg, 'images') . "/$vmid");
    my $new_volname = "$vmid/" . $class->find_free_diskname($storeid, $scfg, $vmid, 'raw', 1);
    my $path = $class->filesystem_path($scfg, $new_volname);
    luna(['clone', $source, $path]);
    # a clone has the permissions of its source, and a template cannot be written; these are the permissions of a new disk
    chmod(0640, $path) or die "chmod '$path' failed - $!\n";
    make_durable($path);
    return $new_volname;
}

sub rename_volume {
    my ($class, $scfg, $storeid, $source_volname, $target_vmid, $target_volname) = @_;

    my $source_dir = dirname(scalar($class->filesystem_path($scfg, $source_volname)));
    my @arguments = ($scfg, $storeid, $source_volname, $target_vmid, $target_volname);
    my $volid = $class->is_raw($source_volname) ? $class->rename_raw_volume(@arguments) : $class->SUPER::rename_volume(@arguments);
    remove_saved_configuration($source_dir, 0);
    return $volid;
}

sub rename_raw_volume {
    my ($class, $scfg, $storeid, $source_volname, $target_vmid, $target_volname) = @_;

    make_path($class->get_subdir($scfg, 'images') . "/$target_vmid");
    $target_volname ||= $class->find_free_diskname($storeid, $scfg, $target_vmid, 'raw', 1);
    my ($from, $to) = map { scalar($class->filesystem_path($scfg, $_)) } $source_volname, "$target_vmid/$target_volname";
    move_disk($from, $to);
    return "$storeid:$target_vmid/$target_volname";
}

# Snapshots

sub volume_snapshot {
    my ($class, $scfg, $storeid, $volname, $snap) = @_;

    return $class->SUPER::volume_snapshot($scfg, $storeid, $volname, $snap) if !$class->is_raw($volname);
    luna(['snapshot', '--name', $snap, scalar($class->filesystem_path($scfg, $volname))]);
    return undef;
}

# Other snapshots do not matter: each can be restored, also after an older one.
sub volume_rollback_is_possible {
    my ($class, $scfg, $storeid, $volname, $snap, $blockers) = @_;

    return $class->SUPER::volume_rollback_is_possible($scfg, $storeid, $volname, $snap, $blockers) if !$class->is_raw($volname);
    my $path = $class->filesystem_path($scfg, $volname, $snap);
    die "can't rollback, snapshot '$snap' does not exist on '$volname'\n" if !-e $path;
    # Proxmox VE rolls the disks back one by one, and undoes nothing if one fails. So this must fail now if another node uses the image.
    # Users on this node do not count, because the VM is stopped only after this call.
    # The warnings are about the rest of the guest, which Proxmox VE rolls back too.
    local $SIG{__WARN__} = sub { };
    luna(['rollback', '--dry-run', scalar($class->filesystem_path($scfg, $volname)), $path]);
    return 1;
}

sub volume_snapshot_rollback {
    my ($class, $scfg, $storeid, $volname, $snap) = @_;

    return $class->SUPER::volume_snapshot_rollback($scfg, $storeid, $volname, $snap) if !$class->is_raw($volname);
    detach(scalar($class->filesystem_path($scfg, $volname)));
    # Proxmox VE has asked the user, and would never show or delete a snapshot with the former content.
    luna(['rollback', '--discard', map { scalar($class->filesystem_path($scfg, $volname, $_)) } undef, $snap]);
    return undef;
}

sub volume_snapshot_delete {
    my ($class, $scfg, $storeid, $volname, $snap, $running) = @_;

    return $class->SUPER::volume_snapshot_delete($scfg, $storeid, $volname, $snap, $running) if !$class->is_raw($volname);
    my $path = $class->filesystem_path($scfg, $volname, $snap);
    return undef if unlink($path);
    die "unlink '$path' failed - $!\n" if !$!{ENOENT};
    # An error would leave the guest locked. But without the mount, every snapshot seems to be missing.
    assert_usable($storeid, $scfg) if !-e $class->filesystem_path($scfg, $volname);
    warn "snapshot '$path' was already deleted\n";
    return undef;
}

sub volume_snapshot_info {
    my ($class, $scfg, $storeid, $volname) = @_;

    return $class->SUPER::volume_snapshot_info($scfg, $storeid, $volname) if !$class->is_raw($volname);
    my $snapshots = snapshots(scalar($class->filesystem_path($scfg, $volname)));
    my $info = {};
    for my $name (keys %$snapshots) {
        my $stat = File::stat::stat($snapshots->{$name}) or next; # deleted meanwhile
        $info->{$name} = { id => $stat->ino, timestamp => $stat->ctime, 'virtual-size' => $stat->size };
    }
    return $info;
}

# A snapshot of a raw image is a file, so it can be exported like an image.
sub exports_snapshot {
    my ($class, $volname, $snapshot, $base_snapshot, $with_snapshots) = @_;

    return $class->is_raw($volname) && defined($snapshot) && !defined($base_snapshot) && !$with_snapshots;
}

sub volume_export_formats {
    my ($class, $scfg, $storeid, $volname, @selection) = @_;

    return ('raw+size') if $class->exports_snapshot($volname, @selection);
    return $class->SUPER::volume_export_formats($scfg, $storeid, $volname, @selection);
}

sub volume_export {
    my ($class, $scfg, $storeid, $stream, $volname, $format, @selection) = @_;

    return $class->SUPER::volume_export($scfg, $storeid, $stream, $volname, $format, @selection)
        if $format ne 'raw+size' || !$class->exports_snapshot($volname, @selection);
    my ($snapshot) = @selection;
    my $path = $class->filesystem_path($scfg, $volname, $snapshot);
    my $stat = File::stat::stat($path) or die "cannot export '$path' - $!\n";
    PVE::Storage::Plugin::write_common_header($stream, $stat->size);
    run_command(['dd', "if=$path", 'bs=1M', 'status=none'], output => '>&' . fileno($stream));
    return;
}

# Containers mount a raw disk in the kernel of the host, which has newer data in memory than the disk file.
sub volume_snapshot_needs_fsfreeze {
    return 1;
}

sub volume_qemu_snapshot_method {
    my ($class, $storeid, $scfg, $volname) = @_;

    return $class->is_raw($volname) ? 'storage' : $class->SUPER::volume_qemu_snapshot_method($storeid, $scfg, $volname);
}

# What can be done with a raw disk, a template and a snapshot.
my $FEATURES = {
    snapshot => { current => 1, snap => 1 },
    clone => { current => 1, base => 1, snap => 1 },
    copy => { current => 1, base => 1, snap => 1 },
    template => { current => 1 },
    rename => { current => 1 },
    sparseinit => { current => 1, base => 1 },
};

sub volume_has_feature {
    my ($class, $scfg, $feature, $storeid, $volname, $snapname, $running, $opts) = @_;

    return $class->SUPER::volume_has_feature($scfg, $feature, $storeid, $volname, $snapname, $running, $opts)
        if !$class->is_raw($volname);
    # a clone of a raw disk is a raw disk
    my $formats = $feature eq 'clone' ? $opts->{valid_target_formats} : undef;
    return 0 if $formats && !grep { $_ eq 'raw' } @$formats;
    # Only containers pass formats. Proxmox VE freezes a container for a snapshot, but not for a clone, which would lack the newest data.
    return 0 if $formats && $running && !$snapname;
    my $is_base = ($class->parse_volname($volname))[5];
    return $FEATURES->{$feature}->{ $snapname ? 'snap' : $is_base ? 'base' : 'current' };
}

1;
