#!/usr/bin/perl -T

# The plugin without Luna: configuration, the check of the mount, and disks on a directory. The daemons of Proxmox VE run with -T, too.

use strict;
use warnings;

use Cwd qw(getcwd);
use File::Temp qw(tempdir);
use Test::More;

use Disks;

$ENV{PATH} = '/usr/sbin:/usr/bin:/sbin:/bin';
delete @ENV{qw(IFS CDPATH ENV BASH_ENV)};
my ($here) = getcwd() =~ m/^(.*)$/;
require "$here/LunaPlugin.pm";
my $plugin = 'PVE::Storage::Custom::LunaPlugin';
my $dir = tempdir(CLEANUP => 1);
{
    no warnings 'once';
    @PVE::Storage::Custom::Luna::Command::PROGRAMS = ('/nonexistent/luna', "$here/t/lib/luna");
    $PVE::Storage::Custom::Luna::Child::RUN_DIR = $dir;
}

subtest 'version of the interface' => sub {
    is($plugin->api(), 17, 'without Proxmox VE');
    my $core = 11;
    no warnings 'once';
    *PVE::Storage::APIVER = sub { $core };
    is($plugin->api(), 11, 'an older Proxmox VE gets its own version');
    $core = 99;
    is($plugin->api(), 17, 'a newer one gets the version that the plugin was written for');
};

subtest 'configuration' => sub {
    is($plugin->type(), 'luna', 'type');
    no warnings 'once';
    ok((grep { $_ eq 'luna' } @PVE::Storage::Plugin::SHARED_STORAGE), 'always shared');
    my @own = qw(luna-accept-write-errors luna-direct);
    is_deeply([sort keys $plugin->properties()->%*], \@own, 'no property of another plugin is defined again');
    my %optional = map { $_ => { optional => 1 } } qw(nodes shared is_mountpoint), @own;
    is_deeply($plugin->options(), { path => { fixed => 1 }, %optional }, 'options');
};

subtest 'only raw is offered' => sub {
    $plugin->register();
    is_deeply($plugin->get_formats({}, 'vms'), { default => 'raw', valid => { raw => 1 } }, 'Proxmox VE 9');
    is_deeply($plugin->plugindata()->{format}, [{ raw => 1 }, 'raw'], 'Proxmox VE 8');
    is_deeply($plugin->get_formats({ format => 'qcow2' }, 'vms'), { default => 'qcow2', valid => { raw => 1, qcow2 => 1 } }, 'qcow2');
    no warnings 'once';
    is_deeply($PVE::Storage::Plugin::REGISTERED->{format}->[0], { raw => 1, qcow2 => 1, vmdk => 1 }, 'all formats remain valid');
};

subtest 'which states of the daemon take the storage offline' => sub {
    local $ENV{LUNA_DEVICES} = $dir;
    my $member = '"state":"member","space":{"total_bytes":8192,"free_bytes":0}';
    my %reasons = (
        qq({$member,"problems":[{"kind":"being-fenced"},{"kind":"low-space"}]}) => qr/^\z/,
        qq({$member,"silent_luns":[{"lun":"/dev/sdb","ms":2500}]}) => qr!offline: /dev/sdb has not answered for 2 s!,
        qq({$member,"reason":"journal error"}) => qr/offline: this host has stopped using the volume: journal error/,
        '{"state":"member","problems":[{"kind":"write-protected","why":"WHY","do":"ACTION"}]}' => qr/is offline: WHY; ACTION\n\z/,
        '{"state":"paused","problems":[{"kind":"lun-away","why":"WHY","do":"ACTION"}]}' => qr/^storage 'vms' is offline: WHY; ACTION\n\z/,
        '{"state":"paused"}' => qr/offline: the state of this host is 'paused'/,
        '{"state":"member"}' => qr/offline: the volume is still being mounted/,
    );
    for my $json (sort keys %reasons) {
        open(my $file, '>', "$dir/status") or die "cannot write the status - $!\n";
        print {$file} $json;
        close($file);
        eval { $plugin->status('vms', { path => $dir }, { mountdata => [['lun', $dir, 'fuse.luna']] }) };
        like($@, $reasons{$json}, $json);
    }
    unlink("$dir/status");
};

subtest 'only a Luna mount is used' => sub {
    my @table = (
        ['/dev/sda1', '/', 'ext4'],
        ['/dev/mapper/a', '/srv/one', 'fuse.luna'],
        ['/dev/mapper/b', '/srv/two', 'fuse.luna'],
        ['host:/', '/srv/three', 'fuse'],
        ['/dev/sdb1', '/srv/one/other', 'ext4'],
        ['/dev/mapper/a', '/srv/hidden', 'fuse.luna'],
        ['tmpfs', '/srv/hidden', 'tmpfs'],
    );
    my %expected = (
        '/srv/one' => '/srv/one',
        '/srv/one/proxmox' => '/srv/one',
        '/srv/two' => '/srv/two',
        '/srv/three' => undef,
        '/srv/one/other/dir' => undef,
        '/srv/one-more' => undef,
        '/srv/hidden' => undef,
        '/srv' => undef,
    );
    for my $path (sort keys %expected) {
        my $cache = { mountdata => \@table };
        is(PVE::Storage::Custom::Luna::Mount::mount_point({ path => $path }, $cache), $expected{$path}, $path);
    }
    my $offline = { path => "$dir/offline", type => 'luna' };
    is($plugin->status('vms', $offline, {}), undef, 'no status without a mount');
    ok(!eval { $plugin->activate_storage('vms', $offline, {}); 1 }, 'no activation without a mount');
    like($@, qr/'vms' is offline: no Luna volume is mounted.*symbolic link/, 'the message');
    ok(!-e $offline->{path}, 'nothing is written');
    my $online = { path => "$dir/online", is_mountpoint => 1 };
    my $cache = { mountdata => [['lun', $dir, 'fuse.luna']] };
    $plugin->activate_storage('vms', $online, $cache);
    is(($plugin->status('vms', $online, $cache))[3], 1, 'status of a mount');
    ok(-d "$dir/online/images", 'activation creates the directories');
};

subtest 'features' => sub {
    my $has = sub { !!$plugin->volume_has_feature({}, $_[0], 'vms', "100/$_[1].raw", $_[2], $_[4], $_[3]) };
    ok($has->('snapshot', 'vm-100-disk-0'), 'snapshot of a disk');
    ok(!$has->('snapshot', 'base-100-disk-0'), 'no snapshot of a template');
    ok($has->('clone', 'base-100-disk-0'), 'clone of a template');
    ok($has->('clone', 'vm-100-disk-0', 's1'), 'clone of a snapshot');
    ok($has->('clone', 'vm-100-disk-0', undef, { valid_target_formats => ['raw'] }), 'clone to raw');
    ok(!$has->('clone', 'vm-100-disk-0', undef, { valid_target_formats => ['qcow2'] }), 'no clone to qcow2');
    ok($has->('clone', 'vm-100-disk-0', undef, undef, 4711), 'clone of a running VM');
    ok(!$has->('replicate', 'vm-100-disk-0'), 'no replication');
    is($plugin->volume_qemu_snapshot_method('vms', {}, '100/vm-100-disk-0.raw'), 'storage', 'Luna makes the snapshots, not QEMU');
};

subtest 'other formats are left to the type dir' => sub {
    my $disk = '100/vm-100-disk-0.qcow2';
    is($plugin->volume_snapshot({}, 'vms', $disk, 's1'), 'inherited volume_snapshot', 'snapshot');
    is($plugin->create_base('vms', {}, $disk), 'inherited create_base', 'template');
    is($plugin->volume_has_feature({}, 'clone', 'vms', $disk), 'inherited volume_has_feature', 'features');
    is($plugin->filesystem_path({ path => '/x' }, $disk, 's1'), '/x/images/100/vm-100-disk-0.qcow2', 'path of a snapshot');
    is($plugin->path({ path => '/x' }, 'iso/debian.iso', 'vms'), '/x/iso/debian.iso', 'other content');
};

my $scfg = { path => "$dir/disks", type => 'luna' };
test_disks($scfg, $scfg);

done_testing();
