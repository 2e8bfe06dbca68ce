package Disks;

# What Proxmox VE does with raw disks. Runs on a directory with a stand-in for luna, and on Luna mounts.

use strict;
use warnings;

use Exporter qw(import);
use Test::More;

our @EXPORT = qw(write_disk read_disk test_disks);

my $plugin = 'PVE::Storage::Custom::LunaPlugin';

sub write_disk {
    my ($path, $text) = @_;

    open(my $file, '+<', $path) or die "cannot write '$path' - $!\n";
    syswrite($file, pack('A4096', $text)) == 4096 or die "cannot write '$path' - $!\n";
    close($file) or die "cannot write '$path' - $!\n";
    return;
}

sub read_disk {
    my ($path) = @_;

    open(my $file, '<', $path) or die "cannot read '$path' - $!\n";
    sysread($file, my $text, 4096) // die "cannot read '$path' - $!\n";
    return unpack('A*', $text);
}

# $here and $there are the configurations of the storage on two hosts.
sub test_disks {
    my ($here, $there) = @_;

    # in a list, path() returns more than the path
    my $path = sub { my ($scfg, $volname, $snap) = @_; return scalar($plugin->path($scfg, $volname, 'vms', $snap)) };
    my $write = sub { write_disk($path->($here, $_[0]), $_[1]) };
    my $is = sub {
        my ($volname, $text, $name) = @_;
        is(read_disk($path->($_, $volname)), $text, $name) for $here, $there;
    };
    my $dies = sub {
        my ($code, $message, $name) = @_;
        ok(!eval { $code->(); 1 }, $name);
        like($@, $message, "$name: the message");
    };

    subtest 'snapshots and rollbacks in any order' => sub {
        my $disk = $plugin->alloc_image('vms', $here, 100, 'raw', undef, 1024);
        is($disk, '100/vm-100-disk-0.raw', 'name of a new disk');
        for my $n (1 .. 3) {
            $write->($disk, "state $n");
            $plugin->volume_snapshot($n == 2 ? $there : $here, 'vms', $disk, "s$n");
        }
        for my $n (1, 3, 2) {
            ok($plugin->volume_rollback_is_possible($here, 'vms', $disk, "s$n"), "rollback to s$n is possible");
            $plugin->volume_snapshot_rollback($n == 3 ? $there : $here, 'vms', $disk, "s$n");
            $is->($disk, "state $n", "rollback to s$n");
        }
        $dies->(sub { $plugin->volume_rollback_is_possible($here, 'vms', $disk, 's4') }, qr/'s4' does not exist/, 'no such snapshot');
        $dies->(sub { $plugin->volume_snapshot($here, 'vms', $disk, 's1') }, qr/vm-100-disk-0\.raw\@s1/, 'a name that is taken');
        $plugin->volume_snapshot_delete($there, 'vms', $disk, 's2');
        my $info = $plugin->volume_snapshot_info($here, 'vms', $disk);
        is_deeply([sort keys %$info], ['s1', 's3'], 'a snapshot between two others is deleted');
        is($info->{s1}->{'virtual-size'}, 1 << 20, 'size of a snapshot');
        cmp_ok(abs($info->{s1}->{timestamp} - time()), '<', 600, 'time of a snapshot');
        is_deeply([map { $_->{volid} } $plugin->list_images('vms', $there)->@*], ["vms:$disk"], 'snapshots are not listed as disks');
        is(read_disk($path->($there, $disk, 's3')), 'state 3', 'a snapshot can be read');
    };

    subtest 'a grown disk gets its old size back' => sub {
        my $disk = '100/vm-100-disk-0.raw';
        $plugin->volume_resize($here, 'vms', $disk, 2 << 20, 0);
        is(-s $path->($there, $disk), 2 << 20, 'the new size');
        $plugin->volume_snapshot_rollback($here, 'vms', $disk, 's1');
        is(-s $path->($there, $disk), 1 << 20, 'the size of the snapshot');
    };

    subtest 'clones of a disk and of a snapshot' => sub {
        my $disk = '100/vm-100-disk-0.raw';
        is($plugin->clone_image($there, 'vms', $disk, 101), '101/vm-101-disk-0.raw', 'name of the clone of a disk');
        is($plugin->clone_image($here, 'vms', $disk, 101, 's3'), '101/vm-101-disk-1.raw', 'name of the clone of a snapshot');
        $is->('101/vm-101-disk-0.raw', 'state 1', 'clone of a disk');
        $write->('101/vm-101-disk-1.raw', 'clone');
        is(read_disk($path->($here, $disk, 's3')), 'state 3', 'the snapshot does not change with its clone');
    };

    subtest 'another virtual machine gets the disk' => sub {
        my $disk = $plugin->rename_volume($here, 'vms', '100/vm-100-disk-0.raw', 102);
        is($disk, 'vms:102/vm-102-disk-0.raw', 'the new name');
        is_deeply([sort keys $plugin->volume_snapshot_info($there, 'vms', '102/vm-102-disk-0.raw')->%*], ['s1', 's3'], 'snapshots too');
        $dies->(
            sub { $plugin->rename_volume($here, 'vms', '102/vm-102-disk-0.raw', 101, 'vm-101-disk-0.raw') },
            qr/already exists/, 'the name of another disk',
        );
    };

    subtest 'templates' => sub {
        my $base = $plugin->create_base('vms', $here, '102/vm-102-disk-0.raw');
        is($base, '102/base-102-disk-0.raw', 'name of a template');
        is((stat($path->($there, $base)))[2] & 0777, 0444, 'a template is read-only');
        ok(!unlink($path->($there, $base)) && $!{EPERM}, 'a template is immutable');
        my $clone = $plugin->clone_image($there, 'vms', $base, 103);
        is($clone, '103/vm-103-disk-0.raw', 'the name of a clone does not depend on the template');
        is((stat($path->($here, $clone)))[2] & 0777, 0640, 'a clone is writable');
        $plugin->free_image('vms', $here, $base, 1, 'raw');
        ok(!-e "$there->{path}/images/102", 'a deleted template leaves no snapshots and no directory');
        $is->($clone, 'state 1', 'its clone stays');
    };

    subtest 'everything is deleted' => sub {
        $plugin->free_image('vms', $here, $_->{volid} =~ s/^vms://r, undef, 'raw') for $plugin->list_images('vms', $there)->@*;
        is_deeply([glob("$there->{path}/images/*/*")], [], 'nothing is left');
        local $SIG{__WARN__} = sub { like($_[0], qr/does not exist/, 'a disk that is missing gives a warning') };
        $plugin->free_image('vms', $here, '100/vm-100-disk-0.raw', undef, 'raw');
    };
    return;
}

1;
