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
local $ENV{LUNA_DEVICES} = "$dir/devices";
{
    no warnings qw(once redefine);
    @PVE::Storage::Custom::LunaPlugin::PROGRAMS = ("$here/t/lib/luna");
    $PVE::Storage::Custom::LunaPlugin::LVMCONFIG = "$dir/lvmconfig";
    $PVE::Storage::Custom::LunaPlugin::NODES_DIR = "$dir/nodes";
    *PVE::Storage::Custom::LunaPlugin::is_device = sub { !-e "$dir/devices/no-node" };
}
my $warnings;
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

sub configure {
    my ($text) = @_;

    return put('nodes/a/qemu-server/100.conf', "$text\n");
}

sub set_filter {
    my ($filter) = @_;

    put('lvmconfig', "#!/bin/sh\ncat <<'END'\nglobal_filter=$filter\nEND\n");
    return chmod(0755, "$dir/lvmconfig");
}

# A node with one virtual machine and its disk.
sub start_again {
    remove_tree(map { "$dir/$_" } qw(devices disks nodes lvmconfig));
    make_path("$dir/devices");
    $plugin->alloc_image('vms', $scfg, 100, 'raw', undef, 1024);
    configure("scsi0: vms:$disk,discard=on,size=1M");
    $warnings = '';
    return;
}

sub blockdev {
    my ($volname, $options, $config) = @_;

    $warnings = '';
    return $plugin->qemu_blockdev_options($config // $scfg, 'vms', $volname // $disk, '10.0', $options // { hints => {} });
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
        like($warnings, qr/^vms:\Q$disk\E is used as a file.*: scsi0 has cache=$mode\n\z/, 'one line says why');
    }
    for my $config (
        "scsi0: vms:$disk\n[PENDING]\nscsi0: vms:$disk,cache=writeback",
        "efidisk0: vms:$disk",
        "tpmstate0: vms:$disk",
        "ide2: vms:$disk,media=cdrom",
        "scsi0: vms:$disk\nlock: create",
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
    put('nodes/b/qemu-server/200.conf', "scsi5: vms:$disk,cache=writeback\n");
    is(driver(), 'file', 'another virtual machine has the disk with a cache');
    for my $name (qw(vm-100-disk-1.qcow2 base-100-disk-2.raw vm-100-cloudinit.raw)) {
        configure('scsi0: vms:' . $plugin->alloc_image('vms', $scfg, 100, 'raw', $name, 1024));
        is(driver("100/$name"), 'file', $name);
        is($warnings, '', 'without a warning');
    }
    is(devices(), 0, 'nothing was attached');
};

subtest 'the file after any failure' => sub {
    my %reasons = (slow => 'the LUN has no reservation', old => "unexpected argument '--direct' found", 'no-node' => 'made no device');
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
