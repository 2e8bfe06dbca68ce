package PVE::Storage::Custom::Luna::Devices;

# Attaches disk images as block devices on this node, and detaches them.

use strict;
use warnings;

use Exporter qw(import);
use Time::HiRes ();

use PVE::Storage::Custom::Luna::Command qw(luna);
use PVE::Tools qw(run_command);

our @EXPORT_OK = qw(attach attach_with_bypass detach device_of);

# The command that prints the settings of LVM. Tests replace it.
our $LVMCONFIG = '/sbin/lvmconfig';

# Runs 'luna attach' with these arguments, and returns the device that it prints, if any.
sub attach {
    my (@args) = @_;

    my $device;
    # The match also untaints the name.
    luna(['attach', @args], outfunc => sub { $device = $1 if $_[0] =~ m!^(/dev/mapper/luna-[\w-]+)$! }, timeout => 120);
    return $device;
}

# Returns a device whose reads and overwrites bypass FUSE. Dies if this node cannot provide one safely.
sub attach_with_bypass {
    my ($path) = @_;

    assert_hidden_from_lvm();
    # Proxmox VE itself decides which node runs a VM, and does not tell a storage whether a start is that of a live migration.
    my $device = attach('--direct', '--bypass-writes', '--lock', 'shared', $path);
    die "luna attach has made no device\n" if !$device || !is_device($device);
    return $device;
}

# Returns the device of an image on this node, or undef if it has none. Dies if luna cannot tell.
sub device_of {
    my ($path) = @_;

    my $device = eval { attach('--show', $path) };
    my $error = $@;
    # An image may be a link to another file system.
    my $is_answer = !$error || $error =~ m/cannot find .*No such file or directory|is not on a Luna mount/;
    die "cannot tell whether '$path' is attached: $error" if !$is_answer;
    return $device;
}

sub is_device {
    my ($path) = @_;

    return -b $path;
}

# Removes the device of an image on this node, if it has one. Dies if a process keeps the device open.
sub detach {
    my ($path) = @_;

    my $error;
    # The kernel may close the device a moment after QEMU has exited.
    for (1 .. 5) {
        return if !device_of($path) || eval { luna(['detach', $path], timeout => 30); 1 };
        $error = $@;
        Time::HiRes::sleep(0.2);
    }
    die $error;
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
    # There are two examples of each kind, so that a pattern for one particular device is not enough.
    for my $n (10, 287) {
        my @mapper = ("/dev/mapper/luna-3f9a01c7-$n", "/dev/dm-$n", "/dev/block/252:$n", "/dev/disk/by-id/dm-name-luna-3f9a01c7-$n");
        my @loop = ("/dev/loop$n", "/dev/block/7:$n", "/dev/disk/by-diskseq/$n", "/dev/disk/by-id/lvm-pv-uuid-$n");
        next if filter_rejects(\@patterns, @mapper) && filter_rejects(\@patterns, @loop);
        die "global_filter of LVM does not reject /dev/mapper/luna-* and /dev/loop*; see /usr/share/doc/luna-proxmox/proxmox.md\n";
    }
    return;
}

1;
