#!/usr/bin/perl -T

# The life cycles of VMs and containers on two real mounts, with the calls in the order of Proxmox VE. Needs root and LUNA_BIN.

use strict;
use warnings;

use Test::More;

use Disks qw(read_disk write_disk);
use Node qw(luna_or_skip run temporary_dir);

local $ENV{PATH} = '/usr/sbin:/usr/bin:/sbin:/bin';
my $luna = luna_or_skip();
my $dir = temporary_dir();
run('truncate', '-s', '4G', "$dir/lun");
run($luna, 'mkfs', '-N', 2, '--yes', "$dir/lun");
my $one = Node->mount('one', "$dir/lun");
my $two = Node->mount('two', "$dir/lun");

my @container_mounts;

END {
    local $? = $?;
    local $ENV{PATH} = '/usr/sbin:/usr/bin:/sbin:/bin';
    system('umount', $_) for @container_mounts;
}

sub contents {
    my ($node, $guest, $snapshot) = @_;

    return join(', ', map { read_disk($node->path($_, $snapshot)) } $guest->{disks}->@*);
}

sub error_of {
    my ($code) = @_;

    return eval { $code->(); 1 } ? 'no error' : $@;
}

subtest 'the life of a VM' => sub {
    my $vm = $one->create(100, 1024, 1024);
    $one->start($vm);
    $one->write_disks($vm, 'first');
    $one->snapshot($vm, 'before');
    $one->resize($vm, 1, 2 << 20);
    $one->migrate($vm, $two);
    $two->write_disks($vm, 'second');
    is(contents($one, $vm), 'second, second', 'the VM writes on its new node');
    is($two->call('volume_size_info', $vm->{disks}->[1]) + 0, 2 << 20, 'the disk has grown');

    my $clone = $two->linked_clone($vm, 101);
    is(contents($one, $clone), 'second, second', 'a linked clone of the running VM');
    $two->rollback($vm, 'before');
    is(contents($one, $vm), 'first, first', 'a rollback of the running VM');
    $two->delete_snapshot($vm, 'before');

    $two->migrate($vm, $one);
    $one->make_template($vm);
    my $of_template = $two->linked_clone($vm, 102);
    $one->destroy($vm);
    is(contents($two, $of_template), 'first, first', 'a clone outlives its template');
    $two->destroy($_) for $clone, $of_template;
    is_deeply([glob("$dir/one/images/*")], [], 'nothing is left');
};

subtest 'a rollback while the other node holds the second disk' => sub {
    my $vm = $one->create(110, 1024, 1024);
    $one->start($vm);
    $one->write_disks($vm, 'old');
    $one->snapshot($vm, 'before');
    $one->write_disks($vm, 'new');

    open(my $holder, '<', $two->path($vm->{disks}->[1])) or die "cannot open the disk - $!\n";
    like(error_of(sub { $one->rollback($vm, 'before') }), qr/disk-1\.raw.*\btwo\b/s, 'the error names the disk and the node');
    is(contents($one, $vm), 'new, new', 'no disk has changed');
    ok($one->is_running($vm) && !$vm->{lock}, 'the VM still runs, and is not locked');
    close($holder);
    $one->rollback($vm, 'before');
    is(contents($two, $vm), 'old, old', 'the rollback works once the disk is free');
    $one->destroy($vm);
};

subtest 'a snapshot file that was deleted by hand' => sub {
    my $vm = $one->create(120, 1024, 1024);
    $one->snapshot($vm, 'before');
    unlink($two->path($vm->{disks}->[0], 'before')) or die "cannot delete the snapshot - $!\n";
    my $warnings = '';
    local $SIG{__WARN__} = sub { $warnings .= shift };
    is(error_of(sub { $one->delete_snapshot($vm, 'before') }), 'no error', 'does not leave the VM locked');
    like($warnings, qr/^snapshot '\S+disk-0\.raw\@before' was already deleted\n\z/, 'a warning');
    my $unmounted = bless { %$one, scfg => { $one->{scfg}->%*, path => "$dir/unmounted" } }, 'Node';
    like(error_of(sub { $unmounted->delete_snapshot($vm, 'other') }), qr/is offline/, 'a missing mount is still an error');
    $one->destroy($vm);
};

subtest 'the export of a snapshot' => sub {
    my $vm = $one->create(130, 1024);
    my ($disk) = $vm->{disks}->@*;
    write_disk($one->path($disk), 'old');
    $one->snapshot($vm, 'before');
    write_disk($one->path($disk), 'new');
    is_deeply([$two->call('volume_export_formats', $disk, 'before', undef, 0)], ['raw+size'], 'the format');
    open(my $stream, '+>', "$dir/export") or die "cannot create a file - $!\n";
    $two->call('volume_export', $stream, $disk, 'raw+size', 'before', undef, 0);
    sysseek($stream, 0, 0);
    sysread($stream, my $start, 8 + 4096);
    is_deeply([unpack('Q< A*', $start), -s $stream], [1 << 20, 'old', 8 + (1 << 20)], 'the size, and then the content');
    close($stream);
    $one->destroy($vm);
};

subtest 'other formats' => sub {
    my $disk = $one->allocate(140, 'qcow2', 50 << 20);
    is_deeply($two->list(), ['140/vm-140-disk-0.qcow2'], 'a qcow2 image is listed, although the format is not offered');
    cmp_ok(-s $one->path($disk), '<', 1 << 20, 'its metadata is not preallocated');
    like(error_of(sub { $one->allocate(140, 'subvol', 0) }), qr/size 0.*specify a size/, 'a container disk of size 0 is refused');
    $one->destroy({ disks => $one->list() });
};

subtest 'the status shows the space that df shows' => sub {
    my ($total, $available, $used, $is_active) = $one->status();
    my ($blocks, $block_bytes) = split(/ /, run('stat', '--file-system', '--format', '%b %S', "$dir/one"));
    is($total, $blocks * $block_bytes, 'the size of the volume');
    ok($is_active && $available > $total / 2 && $available + $used == $total, 'the free space');

    my $limited = bless { %$one, scfg => { $one->{scfg}->%*, path => "$dir/one/limited" } }, 'Node';
    mkdir("$dir/one/limited") or die "cannot create a directory - $!\n";
    run($luna, 'quota', "$dir/one/limited", '--size', '64M');
    is(($limited->status())[0], 64 << 20, 'the quota of a subdirectory');
};

# Proxmox VE does not pass -r to losetup, even for a snapshot. The loop device ends with the mount.
sub mount_disk {
    my ($node, $disk, $snapshot, $at) = @_;

    $node->activate([$disk], $snapshot);
    my $loop = run('losetup', '--show', '--find', scalar($node->call('map_volume', $disk, $snapshot)));
    mkdir($at);
    my $status = system('mount', '-t', 'ext4', $snapshot ? ('-o', 'ro,noload') : (), $loop, $at);
    run('losetup', '--detach', $loop);
    die "cannot mount $loop\n" if $status;
    push @container_mounts, $at;
    return;
}

sub unmount_disk {
    my ($at) = @_;

    run('umount', $at);
    @container_mounts = grep { $_ ne $at } @container_mounts;
    return;
}

subtest 'the life of a container' => sub {
    plan(skip_all => 'there are no loop devices') if !-e '/dev/loop-control';
    my $container = $one->create(200, 16384);
    my ($disk) = $container->{disks}->@*;
    run('mkfs.ext4', '-q', $one->path($disk));
    mount_disk($one, $disk, undef, "$dir/root");
    $container->{is_mounted} = 1;
    run('sh', '-c', "echo old >$dir/root/file");
    like(error_of(sub { $one->linked_clone($container, 201) }), qr/no linked clone/, 'no clone while the newest data is only in memory');

    # This is vzdump in its default mode.
    my $needs_freeze = PVE::Storage::Custom::LunaPlugin->volume_snapshot_needs_fsfreeze();
    run('fsfreeze', '--freeze', "$dir/root") if $needs_freeze;
    my $error = error_of(sub { $one->snapshot($container, 'vzdump') });
    run('fsfreeze', '--unfreeze', "$dir/root") if $needs_freeze;
    is($error, 'no error', 'a snapshot of the running container');
    run('sh', '-c', "echo new >$dir/root/file");
    if (is(error_of(sub { mount_disk($one, $disk, 'vzdump', "$dir/backup") }), 'no error', 'the backup mounts the snapshot')) {
        is(run('cat', "$dir/backup/file"), 'old', 'it has the data that was in memory');
        unmount_disk("$dir/backup");
    }
    my $clone = $one->linked_clone($container, 201, 'vzdump');

    unmount_disk("$dir/root");
    $one->stop($container);
    $one->migrate($container, $two);
    $two->rollback($container, 'vzdump');
    $two->delete_snapshot($container, 'vzdump');
    for my $guest ($container, $clone) {
        mount_disk($two, $guest->{disks}->[0], undef, "$dir/root");
        is(run('cat', "$dir/root/file"), 'old', "container $guest->{vmid} on the other node");
        unmount_disk("$dir/root");
        $two->destroy($guest);
    }
    is_deeply($one->list(), [], 'nothing is left');
};

$_->unmount() for $one, $two;
is(error_of(sub { run($luna, 'fsck', '-n', "$dir/lun") }), 'no error', 'fsck finds no damage');

done_testing();
