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

use strict;
use warnings;

use File::Basename qw(basename dirname);
use File::Path qw(make_path);
use File::stat ();
use Time::HiRes ();

use PVE::ProcFSTools;
use PVE::Storage::DirPlugin;
use PVE::Storage::Plugin;
use PVE::Tools qw(run_command);

use base qw(PVE::Storage::DirPlugin);

# The newest version of the storage interface that this plugin was written for.
use constant API_VERSION => 15;

# The control sockets of the mounts are in this directory.
our $RUN_DIR = '/run/luna';

# Where the program may be installed. Tests replace the list.
our @PROGRAMS = qw(/usr/sbin/luna /usr/local/sbin/luna);

# The program that prints the settings of LVM, and the directory with the configurations of all nodes. Tests replace them.
our $LVMCONFIG = '/sbin/lvmconfig';
our $NODES_DIR = '/etc/pve/nodes';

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

sub plugindata {
    return {
        content => [
            { images => 1, rootdir => 1, vztmpl => 1, iso => 1, backup => 1, snippets => 1, none => 1, import => 1 },
            { images => 1, rootdir => 1 },
        ],
        format => [{ raw => 1, qcow2 => 1, vmdk => 1 }, 'raw'],
        'sensitive-properties' => {},
    };
}

# Only new properties may be listed here. A property that two plugins define stops the whole storage layer.
sub properties {
    return {
        'luna-direct' => {
            description => 'Give raw disks to virtual machines as block devices, which are faster than files, where that is safe.',
            type => 'boolean',
            default => 1,
        },
    };
}

# The options of 'dir' in this version of Proxmox VE. An option that it does not know would stop the whole storage layer, too.
sub options {
    my ($class) = @_;

    my %options = $class->SUPER::options()->%*;
    # the volume is always shared, and always a mount; its snapshots are no chains of files
    delete @options{qw(shared is_mountpoint snapshot-as-volume-chain)};
    return { %options, 'luna-direct' => { optional => 1 } };
}

# The mount

# Returns the mount point if the path of the storage is on a Luna mount, and undef if not. Compares names only, so it cannot hang.
sub mount_point {
    my ($scfg, $cache) = @_;

    my $path = $scfg->{path};
    $cache->{mountdata} //= PVE::ProcFSTools::parse_proc_mounts();
    my ($dir, $type) = ('', '');
    for my $mount ($cache->{mountdata}->@*) {
        my $at = $mount->[1] eq '/' ? '' : $mount->[1];
        # of two mounts on one directory, the later one is visible
        ($dir, $type) = ($at, $mount->[2]) if length($at) >= length($dir) && "$path/" =~ m!^\Q$at\E/!;
    }
    ($dir) = $dir =~ m!^(.*)$!s; # untaint
    # a mount of the first version has the type 'fuse', like those of other programs; its control socket shows that it is a Luna mount. A
    # link is there for a mount with the type 'fuse.luna', perhaps on another directory.
    my $socket = "$RUN_DIR/" . ($dir =~ s!^/!!r =~ s!/!-!gr) . '.sock';
    return $type eq 'fuse.luna' || ($type eq 'fuse' && -S $socket && !-l $socket) ? $dir : undef;
}

sub assert_mounted {
    my ($scfg, $storeid, $cache) = @_;

    my $dir = mount_point($scfg, $cache);
    die "storage '$storeid' is offline: no Luna volume is mounted on '$scfg->{path}'\n" if !defined($dir);
    return $dir;
}

sub status {
    my ($class, $storeid, $scfg, $cache) = @_;

    return undef if !defined(mount_point($scfg, $cache));
    return $class->SUPER::status($storeid, $scfg, $cache);
}

sub activate_storage {
    my ($class, $storeid, $scfg, $cache) = @_;

    # before the inherited method, which creates directories
    assert_mounted($scfg, $storeid, $cache);
    return $class->SUPER::activate_storage($storeid, $scfg, $cache);
}

# The identifier of the volume: the same on all hosts, and different for each volume.
sub get_identity {
    my ($class, $scfg, $storeid) = @_;

    my $dir = assert_mounted($scfg, $storeid);
    my $json = '';
    luna(['status', '--json', $dir], outfunc => sub { $json .= shift }, timeout => 5);
    require JSON::PP;
    return JSON::PP::decode_json($json)->{volume}->{id};
}

# Helpers for disks

sub luna {
    my ($args, %options) = @_;

    my ($program) = grep { -x $_ } @PROGRAMS;
    die "the program luna is not installed; looked for @PROGRAMS\n" if !$program;
    my $message = '';
    eval { run_command([$program, @$args], outfunc => sub { }, errfunc => sub { $message .= "$_[0]\n" }, %options) };
    # the message of luna says more than that of run_command: it names the files, and what to do
    die($message || $@) if $@;
    warn $message if $message;
    return;
}

sub is_raw {
    my ($class, $volname) = @_;

    my ($vtype, $format) = ($class->parse_volname($volname))[0, 6];
    return $vtype eq 'images' && $format eq 'raw';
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

# Renames a disk and then its snapshots. After the first rename the caller must learn the new name, so later errors only warn.
sub move_disk {
    my ($from, $to) = @_;

    my $snapshots = snapshots($from);
    die "disk image '$to' already exists\n" if -e $to;
    detach($from);
    rename($from, $to) or die "rename '$from' to '$to' failed - $!\n";
    for my $name (sort keys %$snapshots) {
        rename($snapshots->{$name}, "$to\@$name") or warn "rename '$snapshots->{$name}' to '$to\@$name' failed - $!\n";
    }
    return;
}

# Disks as block devices

# Runs 'luna attach' with these arguments, and returns the device that it prints, if any.
sub attach {
    my (@args) = @_;

    my $device;
    # the match also untaints the name
    luna(['attach', @args], outfunc => sub { $device = $1 if $_[0] =~ m!^(/dev/mapper/luna-[\w-]+)$! }, timeout => 30);
    return $device;
}

# Whether the file is attached on this node. A version of luna without --show has no --direct either, so it has attached nothing.
sub is_attached {
    my ($path) = @_;

    return !!eval { attach('--show', $path) };
}

sub is_device {
    my ($path) = @_;

    return -b $path;
}

# Removes the device of a file on this node, if it has one. Dies if a program keeps the device open.
sub detach {
    my ($path) = @_;

    my $error;
    # the kernel may close the device a moment after QEMU has ended
    for (1 .. 5) {
        return if !is_attached($path) || eval { luna(['detach', $path], timeout => 30); 1 };
        $error = $@;
        Time::HiRes::sleep(0.2);
    }
    die $error;
}

# The drives of a virtual machine's configuration that have this volume, with pending changes and without snapshots: each a hash of its
# options, with its 'key' (scsi0) and the 'lock' of the virtual machine.
sub drives_in {
    my ($config, $volid) = @_;

    my ($is_current, $lock, @drives) = (1, '');
    for my $line (split(/\n/, $config)) {
        $is_current = lc($1) eq 'pending' if $line =~ m/^\[(.*)\]\s*$/;
        my ($key, $value) = $line =~ m/^([a-z]\w*):\s*(.*?)\s*$/;
        next if !$is_current || !defined($key);
        $lock = $value if $key eq 'lock';
        next if $key !~ m/^(?:ide|sata|scsi|virtio|efidisk|tpmstate)\d+$/;
        my %options = map { m/^([^=]+)=(.*)$/ ? ($1 => $2) : (file => $_) } split(/,/, $value);
        push @drives, { %options, key => $key } if ($options{file} // $options{volume} // '') eq $volid;
    }
    return map { +{ %$_, lock => $lock } } @drives;
}

# Proxmox VE does not tell a plugin for which drive it asks. So this reads all virtual machines: a disk may be in one that does not own
# it, and the configuration of a migrating one is still on the other node.
sub drives_with {
    my ($volid) = @_;

    my @drives;
    for my $path (glob("$NODES_DIR/*/qemu-server/*.conf")) {
        open(my $file, '<', $path) or die "cannot read '$path' - $!\n";
        my $config = do { local $/; <$file> } // die "cannot read '$path' - $!\n";
        close($file);
        push @drives, drives_in($config, $volid) if index($config, $volid) >= 0;
    }
    return @drives;
}

# Whether the volume is a hard disk of a virtual machine. Dies if it is one that must not be a device.
#
# The target of a mirror job and the fleecing image of a backup are in no drive, so their cache mode is unknown.
sub is_hard_disk {
    my ($volid) = @_;

    my @drives = drives_with($volid);
    return 0 if !@drives || $volid =~ m/-cloudinit\.raw$/;
    for my $drive (@drives) {
        return 0 if $drive->{key} =~ m/^(?:efidisk|tpmstate)/ || ($drive->{media} // '') eq 'cdrom';
        # a live restore or import writes the whole disk, also its zeroes
        return 0 if $drive->{lock} eq 'create';
        # the page cache of a device does not notice what is written to the file, or on another node
        die "$drive->{key} has cache=$drive->{cache}\n" if ($drive->{cache} // 'none') !~ m/^(?:none|directsync)$/;
    }
    return 1;
}

# Whether a filter of LVM rejects the device with these names. For each name the first pattern that matches counts, and one accepted
# name is enough for LVM to use the device.
sub filter_rejects {
    my ($patterns, @names) = @_;

    my %verdicts;
    for my $name (@names) {
        for my $pattern (@$patterns) {
            my ($verdict, $regex) = $pattern =~ m/^([ar]).(.*).$/ or die "cannot understand '$pattern' in global_filter of LVM\n";
            next if $name !~ m/(?:$regex)/;
            $verdicts{$verdict} = 1;
            last;
        }
    }
    return $verdicts{r} && !$verdicts{a};
}

# Dies if LVM on this node would look into the devices of a disk. It would take the guest's volume groups for its own, and could
# activate or change them.
sub assert_hidden_from_lvm {
    return if !-x $LVMCONFIG;
    my $setting = '';
    my $command = [$LVMCONFIG, '--typeconfig', 'full', 'devices/global_filter'];
    run_command($command, outfunc => sub { $setting .= shift }, errfunc => sub { }, timeout => 10);
    my @patterns = map { s/\\([\\"])/$1/gr } $setting =~ m/"((?:[^"\\]|\\.)*)"/g;
    # two examples of each kind, so that a pattern for one certain device is not enough
    for my $n (10, 287) {
        my @mapper = ("/dev/mapper/luna-3f9a01c7-$n", "/dev/dm-$n", "/dev/block/252:$n", "/dev/disk/by-id/dm-name-luna-3f9a01c7-$n");
        my @loop = ("/dev/loop$n", "/dev/block/7:$n", "/dev/disk/by-diskseq/$n", "/dev/disk/by-id/lvm-pv-uuid-$n");
        next if filter_rejects(\@patterns, @mapper) && filter_rejects(\@patterns, @loop);
        die "global_filter of LVM does not reject /dev/mapper/luna-* and /dev/loop*; see /usr/share/doc/luna-proxmox/proxmox.md\n";
    }
    return;
}

# The disk is attached here and not in activate_volume. Proxmox VE also activates disks for containers, for qemu-img and for machine
# versions that open the file, and often does not deactivate them. An attached disk cannot be rolled back on any node.
sub qemu_blockdev_options {
    my ($class, $scfg, $storeid, $volname, $machine_version, $options) = @_;

    my $file = $class->SUPER::qemu_blockdev_options($scfg, $storeid, $volname, $machine_version, $options);
    return $file if !($scfg->{'luna-direct'} // 1) || defined($options->{'snapshot-name'});
    my $is_base = ($class->parse_volname($volname))[5];
    return $file if $is_base || !$class->is_raw($volname);

    my $device;
    my $is_done = eval {
        if (is_hard_disk("$storeid:$volname")) {
            assert_hidden_from_lvm();
            $device = attach('--direct', scalar($class->filesystem_path($scfg, $volname)));
            die "luna attach has made no device\n" if !$device || !is_device($device);
        }
        1;
    };
    if (!$is_done) {
        my ($reason) = $@ =~ m/^(?:error: )?(.*)/i;
        warn "$storeid:$volname is used as a file, which is slower than a block device: $reason\n";
        return $file;
    }
    return $device ? { driver => 'host_device', filename => $device } : $file;
}

# Also without the option luna-direct: it may have been switched off while the virtual machine ran.
sub deactivate_volume {
    my ($class, $storeid, $scfg, $volname, $snapname, @rest) = @_;

    if (!$snapname && $class->is_raw($volname)) {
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
        } elsif (is_attached($path)) {
            my $stat = File::stat::stat($path) or die "stat '$path' failed - $!\n";
            die "cannot shrink '$path' while it is in use\n" if $size < $stat->size;
            truncate($path, $size) or die "resize of '$path' failed - $!\n";
            # without --direct: QEMU has the device, also if it has become slow
            eval { attach($path); 1 } or die "'$path' has grown, but the virtual machine sees that only after its next start: $@";
        }
    }
    return $class->SUPER::volume_resize($scfg, $storeid, $volname, $size, $running, $snapname, @rest);
}

# Disks

sub filesystem_path {
    my ($class, $scfg, $volname, $snapname) = @_;

    return $class->SUPER::filesystem_path($scfg, $volname, $snapname) if !defined($snapname) || !$class->is_raw($volname);
    my ($path, $vmid, $vtype) = $class->SUPER::filesystem_path($scfg, $volname);
    $path .= "\@$snapname";
    return wantarray ? ($path, $vmid, $vtype) : $path;
}

sub free_image {
    my ($class, $storeid, $scfg, $volname, $is_base, $format) = @_;

    return $class->SUPER::free_image($storeid, $scfg, $volname, $is_base, $format) if !$class->is_raw($volname);
    my $path = $class->filesystem_path($scfg, $volname);
    # a device would keep the space of the deleted file
    detach($path);
    # snapshots first: without their disk nothing would ever delete them
    for my $snapshot (values snapshots($path)->%*) {
        unlink($snapshot) or die "unlink '$snapshot' failed - $!\n";
    }
    # not as a template: 'dir' would call chattr, which Luna does not support
    return $class->SUPER::free_image($storeid, $scfg, $volname, 0, $format);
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
    return $new_volname;
}

sub rename_volume {
    my ($class, $scfg, $storeid, $source_volname, $target_vmid, $target_volname) = @_;

    return $class->SUPER::rename_volume($scfg, $storeid, $source_volname, $target_vmid, $target_volname)
        if !$class->is_raw($source_volname);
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
    return 1;
}

sub volume_snapshot_rollback {
    my ($class, $scfg, $storeid, $volname, $snap) = @_;

    return $class->SUPER::volume_snapshot_rollback($scfg, $storeid, $volname, $snap) if !$class->is_raw($volname);
    detach(scalar($class->filesystem_path($scfg, $volname)));
    luna(['rollback', map { scalar($class->filesystem_path($scfg, $volname, $_)) } undef, $snap]);
    return undef;
}

sub volume_snapshot_delete {
    my ($class, $scfg, $storeid, $volname, $snap, $running) = @_;

    return $class->SUPER::volume_snapshot_delete($scfg, $storeid, $volname, $snap, $running) if !$class->is_raw($volname);
    my $path = $class->filesystem_path($scfg, $volname, $snap);
    unlink($path) or die "unlink '$path' failed - $!\n";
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
    my $is_base = ($class->parse_volname($volname))[5];
    return $FEATURES->{$feature}->{ $snapname ? 'snap' : $is_base ? 'base' : 'current' };
}

1;
