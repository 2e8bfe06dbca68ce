package PVE::Storage::Plugin;

# Stand-in for tests: what the plugin for Luna uses of its base class, for raw disks. A method that is called for another format says so.

use strict;
use warnings;

use File::Basename qw(dirname);
use File::Path qw(make_path);
use Time::HiRes ();

use PVE::ProcFSTools;
use PVE::Tools qw(run_command);

our @SHARED_STORAGE = ('nfs');

# The plugindata as it was at the registration.
our $REGISTERED;

# How long qemu-img would have to wait for an image. The methods compare this with their time limits, and do not really wait.
our $STALL_S = 0;

sub register {
    my ($class) = @_;

    $REGISTERED = $class->plugindata();
    return;
}

sub check_connection {
    return 1;
}

sub parse_volname {
    my ($class, $volname) = @_;

    if (my ($vmid, $name, $is_base, $format) = $volname =~ m!^(\d+)/((?:vm-|(base-))\d+-[^/\s]+\.(raw|qcow2))$!) {
        my $vtype = $class->api() < 17 ? 'images' : $name =~ m/^vm-\d+-state-/ ? 'vm-state' : 'vm-vol';
        return ($vtype, $name, $vmid, undef, undef, $is_base, $format);
    }
    return ('iso', $1, undef, undef, undef, undef, 'raw') if $volname =~ m!^iso/([^/]+\.iso)$!;
    die "unable to parse directory volume name '$volname'\n";
}

sub get_subdir {
    my ($class, $scfg, $vtype) = @_;

    return "$scfg->{path}/$vtype";
}

sub filesystem_path {
    my ($class, $scfg, $volname, $snapname) = @_;

    my ($vtype, $name, $vmid, $format) = ($class->parse_volname($volname))[0, 1, 2, 6];
    die "can't snapshot this image format\n" if defined($snapname) && $format ne 'qcow2';
    my $path = join('/', $class->get_subdir($scfg, $vmid ? 'images' : $vtype), $vmid // (), $name);
    return wantarray ? ($path, $vmid, $vtype) : $path;
}

sub path {
    my ($class, $scfg, $volname, $storeid, $snapname) = @_;

    return $class->filesystem_path($scfg, $volname, $snapname);
}

# As in pve-storage, where it runs qemu-img, it dies for a file that cannot be read, and list_images passes that error on.
sub file_size_info {
    my ($path) = @_;

    open(my $file, '<', $path) or die "qemu-img: Could not open '$path': $!\n";
    return -s $file;
}

sub list_images {
    my ($class, $storeid, $scfg, $vmid) = @_;

    my $formats = $class->get_formats($scfg, $storeid)->{valid};
    my @found;
    for my $path (glob($class->get_subdir($scfg, 'images') . '/*/*')) {
        my ($volname, $owner, $format) = $path =~ m!/((\d+)/[^/]+\.(\w+))$! or next;
        next if !$formats->{$format} || ($vmid && $vmid ne $owner);
        push @found, { volid => "$storeid:$volname", vmid => $owner, size => scalar(file_size_info($path)) };
    }
    return \@found;
}

sub list_volumes {
    my ($class, $storeid, $scfg, $vmid) = @_;

    return $class->list_images($storeid, $scfg, $vmid);
}

sub find_free_diskname {
    my ($class, $storeid, $scfg, $vmid, $format) = @_;

    my %used = map { m!-disk-(\d+)\.! ? ($1 => 1) : () } map { $_->{volid} } $class->list_images($storeid, $scfg, $vmid)->@*;
    my ($free) = grep { !$used{$_} } 0 .. 99;
    return "vm-$vmid-disk-$free.$format";
}

sub alloc_image {
    my ($class, $storeid, $scfg, $vmid, $format, $name, $size) = @_;

    my $volname = "$vmid/" . ($name || $class->find_free_diskname($storeid, $scfg, $vmid, $format));
    my $path = $class->filesystem_path($scfg, $volname);
    make_path(dirname($path));
    if ($format eq 'qcow2') {
        my $preallocation = $scfg->{preallocation} // 'metadata';
        run_command(['qemu-img', 'create', '-q', '-f', 'qcow2', '-o', "preallocation=$preallocation", $path, "${size}K"]);
        return $volname;
    }
    open(my $file, '>', $path) or die "cannot create '$path' - $!\n";
    truncate($file, $size * 1024) or die "cannot resize '$path' - $!\n";
    return $volname;
}

sub free_image {
    my ($class, $storeid, $scfg, $volname, $is_base) = @_;

    my $path = $class->filesystem_path($scfg, $volname);
    system('/usr/bin/chattr', '-i', $path) if $is_base;
    if (!-f $path) {
        warn "disk image '$path' does not exist\n";
        return undef;
    }
    unlink($path) or die "unlink '$path' failed - $!\n";
    rmdir(dirname($path));
    return undef;
}

sub volume_resize {
    my ($class, $scfg, $storeid, $volname, $size, $running) = @_;

    return 1 if $running;
    die "command 'qemu-img resize' failed: got timeout\n" if $STALL_S > 10;
    truncate($class->filesystem_path($scfg, $volname), $size) or die "resize failed - $!\n";
    return undef;
}

sub qemu_blockdev_options {
    my ($class, $scfg, $storeid, $volname, $machine_version, $options) = @_;

    return { driver => 'file', filename => scalar($class->path($scfg, $volname, $storeid, $options->{'snapshot-name'})) };
}

sub activate_volume {
    my ($class, $storeid, $scfg, $volname, $snapname) = @_;

    -e $class->filesystem_path($scfg, $volname, $snapname) or die "volume '$storeid:$volname' does not exist\n";
    return;
}

sub map_volume {
    my ($class, $storeid, $scfg, $volname, $snapname) = @_;

    return scalar($class->path($scfg, $volname, $storeid, $snapname));
}

sub volume_size_info {
    my ($class, $scfg, $storeid, $volname, $timeout) = @_;

    return undef if $timeout && $STALL_S > $timeout;
    return -s $class->filesystem_path($scfg, $volname);
}

sub write_common_header {
    my ($stream, $size) = @_;

    return syswrite($stream, pack('Q<', $size));
}

sub deactivate_volume {
    return;
}

sub activate_storage {
    my ($class, $storeid, $scfg) = @_;

    my $is_mounted = grep { $_->[1] eq $scfg->{path} } PVE::ProcFSTools::parse_proc_mounts()->@*;
    die "'$scfg->{path}' is not a mount point\n" if $scfg->{is_mountpoint} && !$is_mounted;
    my $started = Time::HiRes::time();
    stat($scfg->{path});
    die "directory '$scfg->{path}' does not exist or is unreachable\n" if Time::HiRes::time() - $started > 2;
    make_path($class->get_subdir($scfg, 'images'));
    return;
}

sub status {
    my ($class, $storeid, $scfg) = @_;

    my @bytes;
    run_command(['df', '-B1', '--output=size,avail,used', $scfg->{path}], outfunc => sub { @bytes = $_[0] =~ m/(\d+)/g });
    return (@bytes, 1);
}

for my $method (
    qw(create_base clone_image rename_volume volume_snapshot volume_rollback_is_possible volume_snapshot_rollback),
    qw(volume_snapshot_delete volume_snapshot_info volume_qemu_snapshot_method volume_has_feature),
    qw(volume_export volume_export_formats),
) {
    no strict 'refs';
    *$method = sub { return "inherited $method" };
}

1;
