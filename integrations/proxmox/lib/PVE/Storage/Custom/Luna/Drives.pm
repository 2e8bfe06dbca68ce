package PVE::Storage::Custom::Luna::Drives;

# Finds the drives that use a disk image, and decides whether their settings allow a block device.
#
# Proxmox VE does not tell a plugin for which drive it asks, so this reads the configurations of all VMs: an image may be in a VM that
# does not own it, and the configuration of an incoming VM is still on the source node.

use strict;
use warnings;

use Exporter qw(import);

our @EXPORT_OK = qw(drives_using is_hard_disk is_hot_plugged uses_io_uring why_file_only);

# The configurations of all nodes, and the PID files of the VMs on this node. Tests replace them.
our $NODES_DIR = '/etc/pve/nodes';
our $PID_DIR = '/run/qemu-server';

# How often to look for a configuration that has moved to another node.
use constant MAX_LOOKUPS => 3;

# Returns the drives that use this volume, including pending changes but not snapshots. Each is a hash of the drive's options, with its
# 'key' (scsi0), 'is_pending', and the 'vmid' and 'lock' of its VM.
sub drives_using {
    my ($volid) = @_;

    my @drives;
    for my $path (glob("$NODES_DIR/*/qemu-server/*.conf")) {
        my ($vmid) = $path =~ m!/(\d+)\.conf$! or next;
        my $config = read_config($path, $vmid);
        push @drives, map { +{ %$_, vmid => $vmid } } drives_in($config, $volid) if index($config, $volid) >= 0;
    }
    return @drives;
}

# Another VM may migrate or be destroyed after the directories were listed.
sub read_config {
    my ($path, $vmid) = @_;

    for (1 .. MAX_LOOKUPS) {
        if (open(my $file, '<', $path)) {
            my $config = do { local $/ = undef; <$file> };
            my $has_vanished = $!{ENOENT};
            my $error = $!;
            close($file);
            return $config if defined($config);
            die "cannot read '$path' - $error\n" if !$has_vanished;
        } elsif (!$!{ENOENT}) {
            die "cannot read '$path' - $!\n";
        }
        ($path) = grep { -e $_ } glob("$NODES_DIR/*/qemu-server/$vmid.conf") or last;
    }
    return '';
}

sub drives_in {
    my ($config, $volid) = @_;

    my $section = '';
    my $lock = '';
    my @drives;
    for my $line (split(/\n/, $config)) {
        $section = lc($1) if $line =~ m/^\[(.+)\]\s*$/;
        my ($key, $value) = $line =~ m/^([a-z]\w*):\s*(.*?)\s*$/;
        next if !defined($key) || ($section ne '' && $section ne 'pending');
        $lock = $value if $key eq 'lock';
        next if $key !~ m/^(?:ide|sata|scsi|virtio|efidisk|tpmstate)\d+$/;
        my %options = map { m/^([^=]+)=(.*)$/ ? ($1 => $2) : (file => $_) } split(/,/, $value);
        next if ($options{file} // $options{volume} // '') ne $volid;
        push @drives, { %options, key => $key, is_pending => $section eq 'pending' };
    }
    return map { +{ %$_, lock => $lock } } @drives;
}

# Whether a device would be of any use to this drive. A live restore or import (lock 'create') writes the whole image, and never
# deactivates it.
sub is_hard_disk {
    my ($drive) = @_;

    return $drive->{key} !~ m/^(?:efidisk|tpmstate)/ && ($drive->{media} // '') ne 'cdrom' && $drive->{lock} ne 'create';
}

# Whether the drive is being added to a VM that runs on this node.
sub is_hot_plugged {
    my ($drive) = @_;

    return 0 if !$drive->{is_pending};
    open(my $file, '<', "$PID_DIR/$drive->{vmid}.pid") or return 0;
    my ($pid) = (<$file> // '') =~ m/^(\d+)$/;
    close($file);
    return defined($pid) && -d "/proc/$pid";
}

# Why this hard disk must use the file, and what to set; or an empty string if it may use a device.
sub why_file_only {
    my ($drive, $accepts_write_errors) = @_;

    # The backup of a stopped VM has no dirty bitmap, and only the file lets it skip the holes.
    return 'a backup has started the VM, and would read the holes of a device too' if $drive->{lock} eq 'backup';

    my @causes;
    my @settings;
    # The page cache of a device does not notice what is written to the file, or on another node.
    if (($drive->{cache} // 'none') !~ m/^(?:none|directsync)$/) {
        push @causes, "has cache=$drive->{cache}";
        push @settings, 'cache=none';
    }
    if (($drive->{discard} // '') eq 'on') {
        push @causes, 'has discard=on (the device cannot discard)';
        push @settings, 'discard=ignore';
    }
    # A new path has no reservation key at first, and the array rejects the writes on it.
    if (($drive->{werror} // '') ne 'stop' && !$accepts_write_errors) {
        push @causes, 'lacks werror=stop (the guest could get a write error when a SAN path is added)';
        push @settings, 'werror=stop';
    }
    return '' if !@causes;
    return "$drive->{key} " . join(' and ', @causes) . '; for kernel bypass, set ' . join(',', @settings) . ' on the drive';
}

# Proxmox VE uses io_uring unless the drive says otherwise.
sub uses_io_uring {
    my ($drive) = @_;

    return ($drive->{aio} // 'io_uring') eq 'io_uring';
}

1;
