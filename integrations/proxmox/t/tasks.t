#!/usr/bin/perl -T

# What a task waits for, and when it gives up. The replies of the daemon are scripted; outage.t has real outages.

use strict;
use warnings;

use Cwd qw(getcwd);
use Fcntl qw(:flock);
use File::Temp qw(tempdir);
use Test::More;

use PVE::RPCEnvironment;
use PVE::Storage::Plugin;
use PVE::Tools qw(run_command);

local $ENV{PATH} = '/usr/sbin:/usr/bin:/sbin:/bin';
delete @ENV{qw(IFS CDPATH ENV BASH_ENV)};
my ($here) = getcwd() =~ m/^(.*)$/;
my $module = "$here/LunaPlugin.pm";
require $module;
my $plugin = 'PVE::Storage::Custom::LunaPlugin';
my $dir = tempdir(CLEANUP => 1);
my $scfg = { path => $dir, type => 'luna' };

my %HEALTHY = (state => 'member', space => { total_bytes => 8192, free_bytes => 4096 });

# The next replies of the daemon, after which it is healthy. undef stands for a reply that does not come in time.
my @replies;
{
    no warnings qw(once redefine);
    @PVE::Storage::Custom::Luna::Command::PROGRAMS = ("$here/t/lib/luna");
    $PVE::Storage::Custom::Luna::Child::RUN_DIR = $dir;
    *PVE::ProcFSTools::parse_proc_mounts = sub { [['lun', $dir, 'fuse.luna']] };
    *PVE::Storage::Custom::Luna::Mount::run_in_child = sub {
        my $reply = @replies ? shift(@replies) : {};
        return $reply && [{ %HEALTHY, %$reply }];
    };
}
local $PVE::RPCEnvironment::IS_WORKER = 1;

# Activates the storage with these replies, and returns the task log with the error or 'active' at its end.
sub activate {
    (@replies) = @_;

    my $log = '';
    open(my $capture, '>', \$log) or die "cannot capture the log - $!\n";
    local *STDERR = $capture;
    my $result = eval { $plugin->activate_storage('vms', $scfg, {}); 'active' } // $@;
    close($capture);
    return $log . $result;
}

sub silent_for {
    my ($seconds, %status) = @_;

    return { silent_luns => [{ lun => '/dev/sdb', ms => $seconds * 1000 }], %status };
}

subtest 'a task waits for an outage that may end soon' => sub {
    my $log = "waiting for storage 'vms': /dev/sdb has not answered for 2 s; see 'luna status'\nactive";
    is(activate(silent_for(2), silent_for(3)), $log, 'a silent LUN, which is logged once');
    like(activate({ state => 'paused' }), qr/^waiting .*'paused'.*\nactive\z/, 'a host that has paused');
    like(activate(undef), qr/^waiting .*does not reply.*\nactive\z/, 'a slow daemon');
    like(activate(silent_for(80, timing => { failover => 90_000 })), qr/\nactive\z/, 'the volume decides how long');
};

subtest 'other outages are reported without delay' => sub {
    my $offline = qr/^storage 'vms' is offline: /;
    like(activate(silent_for(80)), $offline, 'one that has lasted longer than a failover');
    like(activate({ reason => 'journal error' }), $offline, 'a host that has stopped');
    like(activate({ state => 'withdrawn' }), $offline, 'an evicted host');
    local $PVE::RPCEnvironment::IS_WORKER = 0;
    like(activate(silent_for(2)), $offline, 'any outage outside a task');
};

subtest 'an outage counts from when any process has noticed it' => sub {
    my $paused = { state => 'paused', timing => { failover => 500 } };
    activate();
    {
        local $PVE::RPCEnvironment::IS_WORKER = 0;
        activate($paused);
    }
    sleep(1);
    like(activate($paused), qr/^storage 'vms' is offline/, 'a new task does not wait again');
};

subtest 'a listing that an outage has caught' => sub {
    activate();
    my $list = sub { eval { PVE::Storage::Custom::LunaPlugin::listing('vms', $scfg, sub { sleep(30); 'blocked' }) } // $@ };
    @replies = (silent_for(80));
    like($list->(), qr/is offline/, 'does not block its task');
    my %job = (name => 'slow', code => sub { sleep(2); 'done' }, check => sub { sleep(4) }, timeout_s => 3);
    is_deeply(scalar(PVE::Storage::Custom::Luna::Child::run_in_child(%job, may_wait => 1)), ['done'], 'the wait for the LUN does not use up the time of a job');
    is(scalar(PVE::Storage::Custom::Luna::Child::run_in_child(%job, code => sub { sleep(6); 'done' })), undef, 'outside a task, a slow check does');
};

subtest 'the wait has an end' => sub {
    activate();
    my $paused = { state => 'paused', timing => { failover => 1500 } };
    like(activate(($paused) x 3), qr/^waiting .*\nstorage 'vms' is offline: .*'paused'/, 'the task fails with the reason');
    like(activate($paused), qr/^storage 'vms' is offline/, 'its next step does not wait again');
    is(activate(), 'active', 'the LUN returns');
    like(activate($paused), qr/^waiting .*\nactive\z/, 'the task waits for a new outage');

    local $SIG{ALRM} = sub { die "received interrupt\n" };
    alarm(1);
    like(activate((silent_for(2)) x 10), qr/received interrupt\n\z/, 'the task can be stopped');
    alarm(0);
};

subtest 'a stuck listing of another process' => sub {
    @replies = ();
    my $lock = PVE::Storage::Custom::Luna::Child::open_lock("list$dir");
    flock($lock, LOCK_EX) or die "cannot lock - $!\n";
    is(eval { $plugin->alloc_image('vms', $scfg, 100, 'raw', undef, 1024) } // $@, '100/vm-100-disk-0.raw', 'does not stop a task');
};

subtest 'an image that is blocked until a failed node is recovered' => sub {
    local $PVE::Storage::Plugin::STALL_S = 14;
    my %disk = map { $_ => $plugin->alloc_image('vms', $scfg, 101, $_, undef, 1024) } qw(raw qcow2);
    is($plugin->volume_size_info($scfg, 'vms', $disk{raw}, 5), 1 << 20, 'a task gets its size');
    for my $format (sort keys %disk) {
        ok(eval { $plugin->volume_resize($scfg, 'vms', $disk{$format}, 2 << 20, 0); 1 }, "and resizes it as $format") or diag($@);
        my $info = '';
        run_command([qw(qemu-img info -f), $format, "$dir/images/$disk{$format}"], outfunc => sub { $info .= shift });
        like($info, qr/virtual size: 2 MiB/, 'it has grown');
    }
    $plugin->volume_resize($scfg, 'vms', $disk{raw}, 3 << 20, 1);
    is(-s "$dir/images/$disk{raw}", 2 << 20, 'the file of a running VM is left to QEMU');
    local $PVE::RPCEnvironment::IS_WORKER = 0;
    is($plugin->volume_size_info($scfg, 'vms', $disk{raw}, 5), undef, 'other callers keep their time limit');
};

done_testing();
