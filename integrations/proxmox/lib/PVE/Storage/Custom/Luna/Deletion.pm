package PVE::Storage::Custom::Luna::Deletion;

# Deletes what belongs to a disk in such a way that 'luna undelete' can restore it too.
#
# The daemon retains only large files that are not snapshots. So a scheduled snapshot is replaced by its clone before it is deleted, and
# small files are put into a large sparse archive. The daemon then frees them like any deleted image: in time, or when it needs the space.
#
# Invariant: a deletion never fails because something cannot be retained. It may be the only way to free space.

use strict;
use warnings;

use Exporter qw(import);
use Fcntl qw(O_CREAT O_EXCL O_NOFOLLOW O_NONBLOCK O_RDONLY O_WRONLY);
use File::Basename qw(basename dirname);
use IO::Handle ();

use PVE::Storage::Custom::Luna::Command qw(luna);
use PVE::Tools qw(run_command);

our @EXPORT_OK = qw(assert_not_held delete_snapshots is_auxiliary is_scheduled remove_saved_configuration);

use constant MIN_IMAGE_BYTES => 16 << 20;
use constant FS_IOC_GETFLAGS => 0x80086601;
use constant FS_IMMUTABLE_FL => 0x10;
use constant FS_APPEND_FL => 0x20;

# Proxmox VE allows no dot in the names of its own snapshots.
sub is_scheduled {
    my ($snapshot) = @_;

    return scalar($snapshot =~ m!\@[^/\@]+\.\d{4}-\d\d-\d\d-\d{6}Z\z!);
}

# A guest can be restored without its saved memory, fleecing images and cloud-init drive.
sub is_auxiliary {
    my ($path) = @_;

    return scalar(basename($path) =~ m/^vm-\d+-(?:state-.+|fleece-\d+|cloudinit)\.\w+\z/);
}

# Dies if one of these files can be neither deleted nor renamed, so that the caller does not stop halfway.
sub assert_not_held {
    my ($action, @paths) = @_;

    for my $path (sort @paths) {
        sysopen(my $file, $path, O_RDONLY | O_NOFOLLOW | O_NONBLOCK) or next;
        my $flags = pack('Q', 0);
        my $is_held = ioctl($file, FS_IOC_GETFLAGS, $flags) && unpack('L', $flags) & (FS_IMMUTABLE_FL | FS_APPEND_FL);
        close($file);
        die "cannot $action: '$path' is held; release it with 'chattr -ia', and try again\n" if $is_held;
    }
    return;
}

sub is_small {
    my ($path) = @_;

    return -f $path && (-s _ || 0) < MIN_IMAGE_BYTES;
}

# Leaves a deleted archive of these files, which are in its directory.
sub retain_as_archive {
    my ($archive, @paths) = @_;

    # An attempt that was killed may have left its archive.
    $archive =~ s/\.tar\z/-$$.tar/ if -e $archive;
    my $is_created = sysopen(my $file, $archive, O_WRONLY | O_CREAT | O_EXCL, 0600);
    my $is_complete = eval {
        die "$!\n" if !$is_created;
        my @names = map { basename($_) } @paths;
        run_command([qw(tar --create --sparse --file - --directory), dirname($archive), '--', @names], output => '>&' . fileno($file));
        # tar ignores the zeros after the end of an archive.
        truncate($file, MIN_IMAGE_BYTES + -s $file) && $file->sync() && close($file) or die "$!\n";
    };
    warn "cannot retain '$archive' for 'luna undelete' - $@" if !$is_complete;
    unlink($archive) if $is_created;
    print STDERR "'luna undelete' can restore the small files in $archive\n" if $is_complete;
    return $is_complete;
}

sub replace_by_clone {
    my ($snapshot) = @_;

    # If this process is killed, the next attempt deletes a file with this name like a snapshot.
    my $clone = "$snapshot.clone-$$";
    return 1 if eval { luna(['clone', $snapshot, $clone]); rename($clone, $snapshot) or die "$!\n" };
    warn "cannot retain '$snapshot' for 'luna undelete' - $@";
    unlink($clone);
    return 0;
}

# Deletes the snapshots of a disk that is about to be deleted. With $retains, the scheduled ones and a small disk can be undeleted.
sub delete_snapshots {
    my ($disk, $retains, @snapshots) = @_;

    my @scheduled = grep { is_scheduled($_) } @snapshots;
    my @small = grep { is_small($_) } $disk, @scheduled;
    my $are_retained = $retains && (!@small || retain_as_archive("$disk.tar", @small));
    # Oldest first, because the daemon frees deleted images in the order of their deletion.
    for my $snapshot (sort @snapshots) {
        $are_retained = 0 if $retains && is_scheduled($snapshot) && !is_small($snapshot) && !replace_by_clone($snapshot);
        unlink($snapshot) or $!{ENOENT} or die "unlink '$snapshot' failed - $!\n";
    }
    my $advice = $are_retained && @scheduled ? "; 'luna undelete' can restore the scheduled ones" : '';
    printf STDERR "deleted the snapshots of %s: %d scheduled, %d other%s\n", $disk, scalar(@scheduled), @snapshots - @scheduled, $advice
        if @snapshots;
    return;
}

# Removes the directory of a guest if only Luna's own files are left in it: the copies of its configuration and its firewall
# rules, the list of its files, and what a restore has set aside or kept as their snapshots.
sub remove_saved_configuration {
    my ($dir, $retains) = @_;

    my $name = basename($dir) . '.conf';
    opendir(my $handle, $dir) or return;
    my @left = grep { !m/^\.\.?\z/ } readdir($handle);
    closedir($handle);
    my @own = grep { -f } map { "$dir/$_" } $name, "$name.luna-vm", "$name.fw", ".restored-$name";
    my @snapshots = map { m/^(\Q$name\E(?:\.luna-vm|\.fw)?\@.+)\z/s ? "$dir/$1" : () } @left;
    return if !@own || @own + @snapshots != @left;
    retain_as_archive("$dir/$name.tar", @own, @snapshots) if $retains;
    for my $path (@snapshots, @own) {
        unlink($path) or warn "unlink '$path' failed - $!\n";
    }
    rmdir($dir);
    return;
}

1;
