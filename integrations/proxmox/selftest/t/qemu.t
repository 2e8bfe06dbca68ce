#!/usr/bin/perl

# The marks in a real QEMU, whose drives are named as Proxmox VE names them.

use strict;
use warnings;

use lib 'lib';
use File::Temp ();
use IO::Socket::UNIX ();
use JSON::PP qw(decode_json encode_json);
use Test::More;

use Luna::Selftest::Node;
use Luna::Selftest::Vm;

my $QEMU = '/usr/bin/qemu-system-x86_64';
plan skip_all => "$QEMU is not installed" if !-x $QEMU;

# O_DIRECT needs a real file system
my $dir = File::Temp->newdir(DIR => '/var/tmp');
local $Luna::Selftest::Vm::SOCKET_DIR = "$dir";
my $size = Luna::Selftest::Vm::DISK_BYTES;
system('truncate', '--size', $size, "$dir/scsi0", "$dir/scsi1") == 0 or die "cannot create the disks\n";

# Machine versions from 10.0 on get -blockdev, and earlier ones -drive.
my $file = { driver => 'raw', file => { driver => 'file', filename => "$dir/scsi0" } };
my @drives = (
    '-object' => 'throttle-group,id=limits',
    '-device' => 'virtio-scsi-pci',
    '-blockdev' => encode_json({ driver => 'throttle', 'throttle-group' => 'limits', 'node-name' => 'drive-scsi0', file => $file }),
    '-drive' => "file=$dir/scsi1,if=none,id=drive-scsi1,format=raw",
    map { ('-device' => "scsi-hd,drive=drive-$_,id=$_") } qw(scsi0 scsi1),
);
my @monitor = ('-qmp', "unix:$dir/qmp,server=on,wait=off", '-pidfile', "$dir/pid", '-daemonize');
system($QEMU, qw(-S -nodefaults -display none -m 16), @drives, @monitor) == 0 or die "cannot start QEMU\n";
my $pid = do { local @ARGV = "$dir/pid"; readline() + 0 };
END { kill('KILL', $pid) if $pid }
my $qmp = IO::Socket::UNIX->new("$dir/qmp") or die "cannot connect to QEMU: $!\n";

sub qmp {
    my ($command, %arguments) = @_;

    print {$qmp} encode_json({ execute => $command, arguments => \%arguments }), "\n";
    while (my $line = readline($qmp)) {
        my $reply = decode_json($line);
        die "$command: $reply->{error}->{desc}\n" if $reply->{error};
        return $reply->{return} if exists($reply->{return});
    }
    die "QEMU has exited\n";
}

no warnings qw(once redefine);
local *Luna::Selftest::Vm::monitor = sub { qmp('human-monitor-command', 'command-line' => $_[1]) };
use warnings;

qmp('qmp_capabilities');
my $here = bless({ name => 'here', local => 1 }, 'Luna::Selftest::Node');
my $vm = Luna::Selftest::Vm->copy_of({ ids => [], here => $here }, { size => $size, marks => {} });

ok(eval { $vm->write_mark(); 1 }, 'a mark is written and read back') or diag($@);
my $earlier = $vm->{disks};
ok(eval { $vm->write_mark(); 1 }, 'and a second one') or diag($@);
is_deeply([$vm->differences('scsi1', "$dir/scsi1", $vm->{disks})], [], 'the file has both');
my @newer = ('lacks mark 1 at offset 1114112', 'has data at offset 1179648, where zeros belong');
is_deeply([$vm->differences('scsi0', "$dir/scsi0", $earlier)], \@newer, 'a newer state is noticed');
like(($vm->differences('scsi0', "$dir/scsi1", $vm->{disks}))[0], qr/^lacks mark 1/, 'swapped disks are noticed');
like(($vm->differences('scsi0', "$dir/none", $vm->{disks}))[0], qr/^cannot be read: .*No such file/, 'a missing file is noticed');
is_deeply([$vm->differences('scsi0', "$dir/scsi0", { size => 2 * $size, marks => {} })], ['has 128 MiB instead of 256 MiB'], 'so is the size');

my $read_calls = sub { (do { local @ARGV = "/proc/$pid/io"; join('', readline()) } =~ m/^syscr: (\d+)/m)[0] };
my $calls_before = $read_calls->();
ok(eval { $vm->with_export(sub { $vm->read_repeatedly($_[0]->{scsi0}) }); 1 }, 'a mark is read repeatedly') or diag($@);
cmp_ok($read_calls->() - $calls_before, '>=', 128, 'QEMU does not merge or cache these reads');
ok(!eval { $vm->read_repeatedly("$dir/none"); 1 }, 'reads that fail are noticed');

is($vm->monitor('qemu-io -d scsi0 "read -P 7 1M 64k"'), '', 'the monitor does not report a wrong pattern');
like($vm->monitor('info status'), qr/^VM status: paused/, 'it reports the state');
ok(!eval { $vm->write_mark($size); 1 }, 'a write beyond the end fails');
like($@, qr/after writing mark 3, scsi0 .* cannot be read/, 'when it is read back');

done_testing();
