#!/usr/bin/perl -T

# When QEMU gets a block device, and when the device goes away. With stand-ins for luna and lvmconfig.

use strict;
use warnings;

use Cwd qw(getcwd);
use File::Basename qw(basename dirname);
use File::Path qw(make_path remove_tree);
use File::Temp qw(tempdir);
use Test::More;

local $ENV{PATH} = '/usr/sbin:/usr/bin:/sbin:/bin';
delete @ENV{qw(IFS CDPATH ENV BASH_ENV)};
my ($here) = getcwd() =~ m/^(.*)$/;
my $module = "$here/LunaPlugin.pm";
require $module;
my $plugin = 'PVE::Storage::Custom::LunaPlugin';
my $dir = tempdir(CLEANUP => 1);

# Templates are immutable, so the directory could not be removed.
END {
    local $?;
    local %ENV = ();
    system('/usr/bin/chattr', '-R', '-f', '-i', $dir);
}
local $ENV{LUNA_DEVICES} = "$dir/devices";
{
    no warnings qw(once redefine);
    @PVE::Storage::Custom::Luna::Command::PROGRAMS = ("$here/t/lib/luna");
    $PVE::Storage::Custom::Luna::Child::RUN_DIR = $dir;
    $PVE::Storage::Custom::Luna::Devices::LVMCONFIG = "$dir/lvmconfig";
    $PVE::Storage::Custom::Luna::Drives::NODES_DIR = "$dir/nodes";
    $PVE::Storage::Custom::Luna::Drives::PID_DIR = "$dir/pids";
    *PVE::Storage::Custom::Luna::Devices::is_device = sub { !-e "$dir/devices/no-node" };
    *PVE::ProcFSTools::parse_proc_mounts = sub { [['lun', $dir, 'fuse.luna']] };
}
my $warnings;
my $notes;
local $SIG{__WARN__} = sub { $warnings .= shift };

my $scfg = { path => "$dir/disks", type => 'luna' };
my $disk = '100/vm-100-disk-0.raw';
my $path = "$dir/disks/images/$disk";

sub put {
    my ($name, $text) = @_;

    make_path(dirname("$dir/$name"));
    open(my $file, '>', "$dir/$name") or die "cannot write '$name' - $!\n";
    print {$file} $text // '';
    close($file) or die "cannot write '$name' - $!\n";
    return;
}

sub get {
    my ($name) = @_;

    open(my $file, '<', $name) or die "cannot read '$name' - $!\n";
    my $text = do { local $/; <$file> };
    close($file);
    return $text;
}

sub configure_exactly {
    my ($text) = @_;

    return put('nodes/a/qemu-server/100.conf', "$text\n");
}

# Gives each drive the option that a device requires.
sub configure {
    my ($text) = @_;

    return configure_exactly($text =~ s/(vms:.*)$/$1,werror=stop/gmr);
}

sub set_filter {
    my ($filter) = @_;

    put('lvmconfig', "#!/bin/sh\ncat <<'END'\nglobal_filter=$filter\nEND\n");
    return chmod(0755, "$dir/lvmconfig");
}

# A node with one virtual machine and its disk.
sub start_again {
    remove_tree(map { "$dir/$_" } qw(devices disks nodes pids lvmconfig));
    make_path("$dir/devices");
    $plugin->alloc_image('vms', $scfg, 100, 'raw', undef, 1024);
    configure("scsi0: vms:$disk,size=1M");
    $warnings = '';
    return;
}

# Asks for QEMU's options, and collects what is written to the task log.
sub ask {
    my ($volname, $options, $config) = @_;

    $warnings = '';
    open(my $stderr, '>&', \*STDERR) or die "cannot duplicate STDERR - $!\n";
    open(STDERR, '>', "$dir/notes") or die "cannot redirect STDERR - $!\n";
    my $blockdev = $plugin->qemu_blockdev_options($config // $scfg, 'vms', $volname // $disk, '10.0', $options // { hints => {} });
    open(STDERR, '>&', $stderr) or die "cannot restore STDERR - $!\n";
    $notes = get("$dir/notes");
    return $blockdev;
}

# The calls for one drive when a VM starts.
sub blockdev {
    my ($volname, @rest) = @_;

    $plugin->activate_volume('vms', $scfg, $volname // $disk, undef, {}, { 'plugin-may-deactivate-volume' => 1 });
    return ask($volname, @rest);
}

# The calls for one drive in 'qm showcmd' and in a hot-plug.
sub driver_without_start {
    $plugin->activate_volume('vms', $scfg, $disk, undef, {});
    return ask()->{driver};
}

sub driver {
    my (@args) = @_;

    return blockdev(@args)->{driver};
}

sub devices {
    return scalar(grep { !m/\.open$/ } glob("$dir/devices/luna-*"));
}

# Attaches the disk and keeps its device open, as QEMU does. Returns the name of the device.
sub run_guest {
    my $name = basename(blockdev()->{filename});
    put("devices/$name.open");
    return $name;
}

subtest 'start and stop' => sub {
    start_again();
    $plugin->activate_volume('vms', $scfg, $disk);
    is(devices(), 0, 'containers, qemu-img and older versions only activate: no device');
    is_deeply(blockdev(), { driver => 'host_device', filename => '/dev/mapper/luna-317be42e-' . (stat($path))[1] }, 'the device');
    is(scalar($plugin->path($scfg, $disk, 'vms')), $path, 'other programs get the file');
    my $name = run_guest();
    $plugin->deactivate_volume('vms', $scfg, $disk);
    like($warnings, qr/has \S+ open/, 'a device in use stays, with a warning');
    unlink("$dir/devices/$name.open");
    $plugin->deactivate_volume('vms', $scfg, $disk, 's1');
    is(devices(), 1, 'the end of a snapshot is not that of its disk');
    $warnings = '';
    $plugin->deactivate_volume('vms', { %$scfg, 'luna-direct' => 0 }, $_) for $disk, $disk, '100/vm-100-disk-9.raw', 'iso/a.iso';
    is(devices(), 0, 'detached, also after the option was switched off');
    is($warnings, '', 'volumes without a device need nothing');
};

subtest 'only a start or a hot-plug creates a device' => sub {
    start_again();
    is(driver_without_start(), 'file', 'qm showcmd of a stopped VM');
    configure("[PENDING]\nscsi1: vms:$disk");
    is(driver_without_start(), 'file', 'the same with a pending drive');
    is(devices() . $notes . $warnings, '0', 'no device is left, and nothing is printed');
    put('pids/100.pid', "$$\n");
    is(driver_without_start(), 'host_device', 'a hot-plug');
    configure("scsi1: vms:$disk");
    is(ask()->{driver}, 'host_device', 'qm showcmd of a running VM shows its device');

    start_again();
    no warnings 'once';
    local *PVE::Storage::APIVER = sub { 12 };
    is(driver_without_start(), 'host_device', 'Proxmox VE 9.0 passes no hints, so every request may be a start');
};

subtest 'no risk is accepted for the user' => sub {
    start_again();
    my $accepting = { %$scfg, 'luna-accept-write-errors' => 1 };
    my %advice = (
        'size=1M' => 'werror=stop',
        'werror=enospc' => 'werror=stop',
        'werror=stop,discard=on' => 'discard=ignore',
        'discard=on,cache=writeback' => 'cache=none,discard=ignore,werror=stop',
    );
    for my $options (sort keys %advice) {
        configure_exactly("scsi0: vms:$disk,$options");
        is(driver(), 'file', $options);
        like($notes, qr/^vms:\Q$disk\E is used as a file: scsi0 .* set $advice{$options} on the drive\n\z/, 'one line says what to set');
        is($warnings, '', 'it is not a warning');
    }
    configure_exactly("scsi0: vms:$disk,discard=on");
    is(driver($disk, {}, $accepting), 'file', 'luna-accept-write-errors does not waive discard');
    is(devices(), 0, 'nothing was attached');
    configure_exactly("scsi0: vms:$disk,discard=ignore");
    is(driver($disk, {}, $accepting), 'host_device', 'luna-accept-write-errors waives werror=stop');
    like($notes, qr/^[^\n]*set aio=native on scsi0[^\n]*\n\z/, 'io_uring, the default, gets advice');
    configure("scsi0: vms:$disk,aio=native");
    is(driver() . $notes, 'host_device', 'aio=native gets none');
};

subtest 'a node without reservations is not told to change settings' => sub {
    start_again();
    put('devices/status', '{"state":"member","rung":{"name":"lease"}}');
    set_filter('"a|.*|"');
    configure_exactly("scsi0: vms:$disk");
    is(driver(), 'file', 'the file');
    like($notes . $warnings, qr/^[^\n]*needs persistent reservations, but the fencing method is 'lease'\n\z/, 'the reason');
};

subtest 'the configuration of another VM moves meanwhile' => sub {
    start_again();
    # A link without a target is listed, but cannot be opened.
    symlink('gone', "$dir/nodes/a/qemu-server/099.conf") or die "cannot create a link - $!\n";
    is(driver(), 'host_device', 'the VM was destroyed');
    put('nodes/b/qemu-server/099.conf', "scsi0: vms:$disk,cache=unsafe\n");
    my $config = PVE::Storage::Custom::Luna::Drives::read_config("$dir/nodes/a/qemu-server/099.conf", '099');
    like($config, qr/cache=unsafe/, 'a VM that has migrated is found on its new node');
};

subtest 'drives that get the device' => sub {
    start_again();
    for my $config (
        "virtio3: vms:$disk,cache=none,aio=native",
        "sata0: cache=directsync,file=vms:$disk",
        "ide0: volume=vms:$disk\nlock: migrate",
        "memory: 512\n\n[PENDING]\nscsi1: vms:$disk",
        "scsi0: vms:$disk\nscsi1: other-vms:$disk,cache=unsafe\n\n[before]\nscsi0: vms:$disk,cache=writeback",
    ) {
        configure($config);
        is(driver(), 'host_device', $config =~ s/\n+/; /gr);
    }
    rename("$dir/nodes/a", "$dir/nodes/b");
    is(driver(), 'host_device', 'the destination of a migration');
};

subtest 'drives that get the file' => sub {
    start_again();
    for my $mode (qw(writeback writethrough unsafe)) {
        configure("scsi0: vms:$disk,cache=$mode");
        is_deeply(blockdev(), { driver => 'file', filename => $path }, $mode);
        like($notes, qr/^vms:\Q$disk\E is used as a file: scsi0 has cache=$mode;.*\n\z/, 'one line says why');
    }
    for my $config (
        "scsi0: vms:$disk\n[PENDING]\nscsi0: vms:$disk,cache=writeback",
        "efidisk0: vms:$disk",
        "tpmstate0: vms:$disk",
        "ide2: vms:$disk,media=cdrom",
        "scsi0: vms:$disk\nlock: create",
        "scsi0: vms:$disk\nlock: backup",
        "unused0: vms:$disk",
        "#scsi0: vms:$disk\n[special:fleecing]\nfleecing-images: vms:$disk",
        "scsi0: local:$disk",
    ) {
        configure($config);
        is(driver(), 'file', $config =~ s/\n+/; /gr);
    }
    configure("scsi0: vms:$disk");
    is(driver($disk, { 'snapshot-name' => 's1' }), 'file', 'a snapshot');
    is(driver($disk, {}, { %$scfg, 'luna-direct' => 0 }), 'file', 'luna-direct 0');
    put('nodes/b/qemu-server/200.conf', "scsi5: vms:$disk,cache=writeback,werror=stop\n");
    is(driver(), 'file', 'another virtual machine has the disk with a cache');
    for my $name (qw(vm-100-disk-1.qcow2 base-100-disk-2.raw vm-100-cloudinit.raw)) {
        configure('scsi0: vms:' . $plugin->alloc_image('vms', $scfg, 100, 'raw', $name, 1024));
        is(driver("100/$name"), 'file', $name);
        is($notes . $warnings, '', 'without a message');
    }
    is(devices(), 0, 'nothing was attached');
};

subtest 'the file after any failure' => sub {
    my %reasons = (slow => 'multipath does not queue I/O', 'no-node' => 'made no device');
    for my $case (sort keys %reasons) {
        start_again();
        put("devices/$case");
        is(driver(), 'file', $case);
        like($warnings, qr/^[^\n]*\Q$reasons{$case}\E\n\z/, 'one line says why');
        $plugin->volume_resize($scfg, 'vms', $disk, 2 << 20, 1);
        $plugin->free_image('vms', $scfg, $disk);
        ok(!-e $path && !devices(), 'the disk can be deleted');
    }
};

subtest 'a failed query does not mean that there is no device' => sub {
    start_again();
    blockdev();
    put('devices/mute');
    $plugin->deactivate_volume('vms', $scfg, $disk);
    like($warnings, qr/cannot tell whether .* is attached: .*does not reply/, 'a stop warns');
    ok(!eval { $plugin->volume_resize($scfg, 'vms', $disk, 2 << 20, 1); 1 }, 'QEMU is not told of a size that the device lacks');
    ok(!eval { $plugin->free_image('vms', $scfg, $disk); 1 } && -e $path, 'the image is not deleted under its device');
};

subtest 'the filter of LVM' => sub {
    start_again();
    my $ours = '"r|^/dev/mapper/luna-|","r|^/dev/loop|"';
    for (
        ['host_device', qq([$ours,"r|/dev/zd.*|"])],
        ['host_device', '["a|^/dev/sda3$|","a(^/dev/mapper/mpath)","r/.*/"]'],
        ['host_device', '"r|.*|"'],
        ['file', '["r|/dev/zd.*|","r|/dev/rbd.*|"]'],
        ['file', '"a|.*|"'],
        ['file', '["r|^/dev/mapper/luna-|"]'],
        ['file', '["r|^/dev/loop|"]'],
        ['file', '["r|^/dev/mapper/luna-|","r|^/dev/loop1|"]'],
        ['file', qq([$ours,"a|.*|"])],
        ['file', qq(["a|^/dev/mapper/|",$ours])],
        ['file', qq{["r|(|",$ours]}],
        ['file', qq(["x",$ours])],
    ) {
        set_filter($_->[1]);
        is(driver(), $_->[0], $_->[1]);
    }
    put('lvmconfig', "#!/bin/sh\nexit 5\n");
    is(driver(), 'file', 'lvmconfig fails');
};

subtest 'the command of the manual sets the filter' => sub {
    start_again();
    my ($command) = get("$here/../../docs/proxmox.md") =~ m!^(sed .*) /etc/lvm/lvm\.conf$!m;
    my $before = qq(devices {\n\t# global_filter = [ "a|.*|" ]\n}\ndevices {\n     global_filter=["r|/dev/zd.*|","r|/dev/rbd.*|"]\n}\n);
    put('lvm.conf', $before);
    is(system('sh', '-c', "$command $dir/lvm.conf"), 0, "run $_") for 1, 2;
    my $after = get("$dir/lvm.conf");
    is($after =~ s!"r\|\^/dev/mapper/luna-\|","r\|\^/dev/loop\|",!!r, $before, 'two patterns are added once, and nothing else changes');
    set_filter($after =~ m/^ *global_filter=(.*)$/m);
    is(driver(), 'host_device', 'the plugin accepts the result');
};

subtest 'resize' => sub {
    start_again();
    ok($plugin->volume_resize($scfg, 'vms', $disk, 2 << 20, 1) && -s $path == 1 << 20, 'QEMU grows a file by itself');
    my $name = run_guest();
    put('devices/slow');
    $plugin->volume_resize($scfg, 'vms', $disk, 3 << 20, 1);
    is(get("$dir/devices/$name") + 0, 3 << 20, 'the device has grown, although it has become slow');
    ok(!eval { $plugin->volume_resize($scfg, 'vms', $disk, 1 << 20, 1); 1 } && -s $path == 3 << 20, 'it does not shrink');
    put('devices/broken');
    ok(!eval { $plugin->volume_resize($scfg, 'vms', $disk, 4 << 20, 1); 1 }, 'QEMU is not told of a size that the device lacks');
    like($@, qr/after its next start: .*no loop devices/, 'the message');
};

subtest 'snapshots and clones of a running virtual machine' => sub {
    start_again();
    run_guest();
    $plugin->volume_snapshot($scfg, 'vms', $disk, 's1');
    $plugin->clone_image($scfg, 'vms', $disk, 101);
    ok($plugin->volume_rollback_is_possible($scfg, 'vms', $disk, 's1'), 'Proxmox VE asks this before it stops the virtual machine');
    $plugin->volume_snapshot_delete($scfg, 'vms', $disk, 's1', 1);
    is(devices(), 1, 'the device stays');
};

my %changes = (
    rollback => sub { $plugin->volume_snapshot_rollback($scfg, 'vms', $disk, 's1') },
    delete => sub { $plugin->free_image('vms', $scfg, $disk) },
    rename => sub { $plugin->rename_volume($scfg, 'vms', $disk, 101) },
    template => sub { $plugin->create_base('vms', $scfg, $disk) },
    resize => sub { $plugin->volume_resize($scfg, 'vms', $disk, 2 << 20, 0) },
);
for my $change (sort keys %changes) {
    subtest "$change of a disk that is still attached" => sub {
        start_again();
        $plugin->volume_snapshot($scfg, 'vms', $disk, 's1');
        my $name = run_guest();
        ok(!eval { $changes{$change}->(); 1 }, 'refused while the device is open');
        like($@, qr/has \S+ open/, 'the message');
        ok(-s $path == 1 << 20 && -e "$path\@s1", 'the disk and its snapshot stay');
        unlink("$dir/devices/$name.open");
        $changes{$change}->();
        is(devices(), 0, 'otherwise the device is removed');
    };
}

done_testing();
