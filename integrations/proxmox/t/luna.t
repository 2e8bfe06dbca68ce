#!/usr/bin/perl -T

# The plugin on two hosts that mount one Luna volume, and with QEMU. Needs root, and the program luna: LUNA_BIN=/path/to/luna.

use strict;
use warnings;

use Cwd qw(getcwd);
use File::Temp qw(tempdir);
use IO::Socket::UNIX;
use JSON::PP qw(decode_json encode_json);
use Test::More;
use Time::HiRes qw(sleep time);

use Disks;

my ($luna) = ($ENV{LUNA_BIN} // '') =~ m!^(/.+)$!;
plan(skip_all => 'LUNA_BIN is not set to an absolute path') if !$luna;
plan(skip_all => 'only root can mount') if $>;

$ENV{PATH} = '/usr/sbin:/usr/bin:/sbin:/bin';
delete @ENV{qw(IFS CDPATH ENV BASH_ENV)};
my ($here) = getcwd() =~ m/^(.*)$/;
require "$here/LunaPlugin.pm";
my $plugin = 'PVE::Storage::Custom::LunaPlugin';
$plugin->register();
{
    no warnings 'once';
    @PVE::Storage::Custom::Luna::Command::PROGRAMS = ($luna);
}

my $dir = tempdir(CLEANUP => 1);
my (@mounted, $qemu);

sub run {
    system(@_) == 0 or die "'@_' failed\n";
    return;
}

END {
    my $status = $?;
    if ($qemu) {
        kill('KILL', $qemu);
        waitpid($qemu, 0);
    }
    system($luna, 'umount', $_) for @mounted;
    $? = $status;
}

open(my $lun, '>', "$dir/lun") or die "cannot create a LUN - $!\n";
truncate($lun, 4 << 30) or die "cannot create a LUN - $!\n";
close($lun);
run("$luna mkfs -N 2 --undelete off --yes $dir/lun >$dir/log");
for my $host ('a', 'b') {
    mkdir("$dir/$host") or die "cannot create a directory - $!\n";
    ok(!defined($plugin->status('vms', { path => "$dir/$host" }, {})), 'offline before the mount');
    run($luna, 'mount', "$dir/lun", "$dir/$host", '--name', $host, '--listen', '127.0.0.1:0');
    push @mounted, "$dir/$host";
}
# a storage may also be a directory on the mount
my @hosts = map { { path => "$dir/$_/proxmox", type => 'luna' } } 'a', 'b';
$plugin->activate_storage('vms', $_, {}) for @hosts;
is(($plugin->status('vms', $hosts[1], {}))[3], 1, 'online');
is($plugin->get_identity($hosts[0], 'vms'), $plugin->get_identity($hosts[1], 'vms'), 'one identity on all hosts');

test_disks(@hosts);
test_disks(reverse(@hosts));

subtest 'a damaged disk does not end a listing' => sub {
    my ($host) = @hosts;
    my @disks = map { $plugin->alloc_image('vms', $host, 150, 'raw', undef, 1024) } 1, 2;
    run('setfattr', '-n', 'user.luna.lost_writes', '-v', '1', "$host->{path}/images/$disks[0]");
    is_deeply([map { $_->{size} } $plugin->list_images('vms', $host, 150)->@*], [1 << 20, 1 << 20], 'it is listed with its size');
    $plugin->free_image('vms', $host, $_, undef, 'raw') for @disks;
};

subtest 'snapshots of a schedule' => sub {
    my ($host, $other) = @hosts;
    my $disk = $plugin->alloc_image('vms', $host, 200, 'raw', undef, 1024);
    $plugin->volume_snapshot($host, 'vms', $disk, 'auto');
    my $schedule = sub {
        run("$luna snapshot $other->{path}/images --keep monthly=9 --json >$dir/report");
        return decode_json(read_disk("$dir/report"));
    };
    my $count = sub { scalar(grep { m!/$_[1]/vm-! } $_[0]->@*) };
    is($count->($schedule->()->{created}, 200), 1, 'the schedule finds the disk');
    is_deeply([map { $_->{volid} } $plugin->list_images('vms', $host, 200)->@*], ["vms:$disk"], 'its snapshot is not listed as a disk');
    ok($plugin->volume_rollback_is_possible($host, 'vms', $disk, 'auto'), 'a newer snapshot does not prevent a rollback');
    $plugin->volume_snapshot_rollback($host, 'vms', $disk, 'auto');
    my $renamed = $plugin->rename_volume($host, 'vms', $disk, 201) =~ s/^vms://r;
    my $report = $schedule->();
    is($count->($report->{kept}, 201), 1, 'the snapshot stays in the schedule when the disk is renamed');
    is_deeply($report->{orphaned}, [], 'and none is left behind');
    $plugin->free_image('vms', $host, $renamed, undef, 'raw');
    is_deeply([glob("$host->{path}/images/20[01]/{*,.l*}")], [], 'it is deleted with the disk');
};

subtest 'a destroyed guest can be undeleted with its small disks and scheduled snapshots' => sub {
    my ($host) = @hosts;
    my $home = "$host->{path}/images/300";
    run("$luna tune $dir/a undelete=24h >$dir/log");
    my @disks = map { $plugin->alloc_image('vms', $host, 300, 'raw', undef, $_) } 32768, 528;
    my ($large, $small) = map { "$host->{path}/images/$_" } @disks;
    run("echo 'memory: 512' >$home/300.conf; echo data | tee $home/vm-300-cloudinit.qcow2 >$home/vm-300-disk-2.qcow2");
    write_disk($_, 'earlier') for $large, $small;
    run("$luna snapshot $home/vm-* --keep monthly=9 >$dir/log");
    write_disk($_, 'last') for $large, $small;
    my ($scheduled) = map { m/(\@auto.*)/ } glob("$large\@*");

    $plugin->volume_snapshot($host, 'vms', $disks[0], $_) for 'a' .. 'e';
    run('chattr', '+i', "$large\@e");
    my @before = glob("$home/*");
    ok(!eval { $plugin->free_image('vms', $host, $disks[0], undef, 'raw'); 1 }, 'a held snapshot prevents the deletion');
    like($@, qr/\@e' is held/, 'the message names it');
    ok(!eval { $plugin->create_base('vms', $host, $disks[0]); 1 }, 'and the conversion to a template');
    is_deeply([glob("$home/*")], \@before, 'nothing has changed');
    run('chattr', '-i', "$large\@e");

    $plugin->free_image('vms', $host, $_, undef, 'raw') for @disks;
    ok(-e "$home/300.conf", 'the configuration stays while there is a disk');
    $plugin->free_image('vms', $host, "300/vm-300-$_.qcow2", undef, 'qcow2') for 'disk-2', 'cloudinit';
    ok(!-e $home, 'the directory goes with the last one');

    my @archives = map { "$_.tar" } $small, "$home/300.conf", "$home/vm-300-disk-2.qcow2";
    run("$luna undelete $_ >$dir/log") for $large, "$large$scheduled", @archives;
    run('tar', '-xf', $_, '-C', $home) for @archives;
    is_deeply([map { read_disk($_) } $_, "$_$scheduled"], ['last', 'earlier'], 'a disk and its snapshot are back') for $large, $small;
    is(-s $small, 528 << 10, 'the small disk has its size');
    is(read_disk("$home/300.conf"), 'memory: 512', 'the configuration is back');
};

# Runs 'luna protect' on a node that has one guest, with this disk.
sub protect_guest {
    my ($vmid, $volname) = @_;

    my $etc = "$dir/etc-$vmid";
    my $storage = $hosts[0]->{path};
    run("mkdir -p $etc/pve/nodes/a/qemu-server && ln -s nodes/a/qemu-server $etc/pve/qemu-server");
    run("printf 'luna: vms\\n\\tpath $storage\\n' >$etc/pve/storage.cfg; echo 'scsi0: vms:$volname' >$etc/pve/qemu-server/$vmid.conf");
    my $protect = "$luna protect $storage/images/$vmid --snapshots daily=1 --run >$dir/log";
    run(qw(unshare --mount --propagation private sh -ec), "mount -n -t overlay -o lowerdir=$etc:/etc none /etc; $protect");
    return;
}

subtest 'the files that luna protect has saved go with the last disk' => sub {
    my ($host) = @hosts;
    my $images = "$host->{path}/images";
    my %disks = map { $_ => $plugin->alloc_image('vms', $host, $_, 'raw', undef, 1024) } 310 .. 312;
    protect_guest($_, $disks{$_}) for sort keys %disks;
    ok(-e "$images/$_/$_.conf.luna-vm", "the files of guest $_ are saved") for sort keys %disks;
    run("touch $images/310/.restored-310.conf $images/310/310.conf.fw $images/312/notes");
    # A restore with --replace and a failback leave such a snapshot.
    run("$luna snapshot --name before-00001 $images/$_/$_.conf >$dir/log") for 310, 311;

    $plugin->free_image('vms', $host, $disks{$_}, undef, 'raw') for 310, 312;
    $plugin->rename_volume($host, 'vms', $disks{311}, 313);
    ok(!-e "$images/310", 'after a deletion');
    ok(!-e "$images/311", 'after a move to another guest');
    ok(-e "$images/312/312.conf", 'they stay beside any other file');
    run("$luna undelete $images/310/310.conf.tar >$dir/log && tar -xf $images/310/310.conf.tar -C $images/310");
    ok(-e "$images/310/$_", "$_ can be undeleted") for qw(310.conf 310.conf.luna-vm 310.conf.fw .restored-310.conf 310.conf@before-00001);
};

# Sends a command to QEMU, and returns its reply.
sub qmp {
    my ($socket, $command, %arguments) = @_;

    print {$socket} encode_json({ execute => $command, arguments => \%arguments }), "\n";
    while (my $line = <$socket>) {
        my $reply = decode_json($line);
        die "$command: $reply->{error}->{desc}\n" if $reply->{error};
        return $reply->{return} if exists($reply->{return});
    }
    die "$command: QEMU has closed the connection\n";
}

subtest 'snapshots of a disk that QEMU writes' => sub {
    my ($program) = grep { -x $_ } '/usr/bin/qemu-system-x86_64', '/usr/bin/kvm';
    plan(skip_all => 'QEMU is not installed') if !$program;
    my ($host, $other) = @hosts;
    my $disk = $plugin->alloc_image('vms', $host, 100, 'raw', undef, 65536);
    my $path = $plugin->path($host, $disk, 'vms');

    # the options of Proxmox VE for a disk with 'discard'; its QEMU does not lock images
    my $file = "file.driver=file,file.filename=$path,file.aio=io_uring,file.cache.direct=on,file.locking=off,file.discard=unmap";
    $qemu = fork() // die "fork failed - $!\n";
    if (!$qemu) {
        open(STDOUT, '>', "$dir/log");
        exec($program, qw(-nodefaults -display none -S -machine), 'q35,accel=tcg', '-blockdev',
            "driver=raw,node-name=disk,discard=unmap,detect-zeroes=unmap,cache.direct=on,$file",
            '-device', 'virtio-blk-pci,drive=disk,share-rw=on', '-qmp', "unix:$dir/qmp,server=on,wait=off")
            or POSIX::_exit(127);
    }
    my $socket;
    for (1 .. 100) {
        last if $socket = IO::Socket::UNIX->new(Peer => "$dir/qmp");
        sleep(0.1);
    }
    ok($socket, 'QEMU runs') or return;
    $socket->autoflush();
    <$socket>;
    qmp($socket, 'qmp_capabilities');
    my $write = sub {
        my ($pattern) = @_;
        my $output = qmp($socket, 'human-monitor-command', 'command-line' => qq(qemu-io disk "write -P $pattern 0 32M"));
        die "qemu-io: $output\n" if $output;
    };
    my $first = sub { ord(read_disk(scalar($plugin->path($_[0], $disk, 'vms', $_[1])))) };

    my $longest = 0;
    for my $n (1 .. 5) {
        $write->(64 + $n);
        qmp($socket, 'stop');
        my $start = time();
        $plugin->volume_snapshot($host, 'vms', $disk, "s$n");
        $longest = time() - $start if time() - $start > $longest;
        qmp($socket, 'cont');
    }
    note(sprintf('longest snapshot: %.0f ms', 1000 * $longest));
    $write->(90);
    is($first->($other, "s$_"), 64 + $_, "snapshot $_ on the other host") for 1 .. 5;
    is($plugin->clone_image($other, 'vms', $disk, 101), '101/vm-101-disk-0.raw', 'a clone on the other host');
    ok(!eval { $plugin->volume_snapshot_rollback($host, 'vms', $disk, 's3'); 1 }, 'no rollback of a disk in use');
    like($@, qr/in use/, 'the message');

    # Proxmox VE rolls back as soon as the virtual machine has stopped
    qmp($socket, 'quit');
    waitpid($qemu, 0);
    $qemu = undef;
    $plugin->volume_snapshot_rollback($other, 'vms', $disk, 's3');
    is($first->($host), 67, 'rollback');
    is(ord(read_disk("$host->{path}/images/101/vm-101-disk-0.raw")), 90, 'the clone stays');
};

for my $host (@mounted) {
    run($luna, 'umount', $host);
}
@mounted = ();
ok(!eval { $plugin->activate_storage('vms', $hosts[0], {}); 1 }, 'offline after the unmount');
ok(!-e $hosts[0]->{path}, 'nothing is written below the mount point');
is(system("$luna fsck -n $dir/lun >$dir/log 2>&1"), 0, 'fsck finds no damage') or run("cat $dir/log >&2");

done_testing();
