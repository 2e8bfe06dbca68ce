#!/usr/bin/perl -T

# The status, the listings and the tasks of a node whose LUN is unreachable, or that was evicted. Needs root and LUNA_BIN.
#
# Outside a task, a call passes if it returns while the fault lasts. Only the rescuer would end a fault earlier, which fails the test.

use strict;
use warnings;

use JSON::PP qw(decode_json);
use POSIX ();
use Test::More;
use Time::HiRes qw(sleep);

use Node qw(luna_or_skip run temporary_dir);
use PVE::RPCEnvironment;

use constant PATIENCE_S => 120;

local $ENV{PATH} = '/usr/sbin:/usr/bin:/sbin:/bin';
my $luna = luna_or_skip();
my $dir = temporary_dir();
my @stopped;

# Unlike the test, this process cannot get stuck on the mount. It continues the stopped processes if the test has not done so in time.
my $rescuer;

sub stop_processes {
    my (@pids) = @_;

    @stopped = @pids;
    kill('STOP', @stopped) or die "cannot stop the processes '@stopped' - $!\n";
    return start_rescuer(PATIENCE_S);
}

sub continue_processes_in {
    my ($seconds) = @_;

    kill('KILL', $rescuer);
    waitpid($rescuer, 0);
    return start_rescuer($seconds);
}

sub start_rescuer {
    my ($seconds) = @_;

    $rescuer = fork() // die "cannot start a process - $!\n";
    return if $rescuer;
    sleep($seconds);
    kill('CONT', @stopped);
    return POSIX::_exit(0);
}

# Returns whether the fault has lasted until now.
sub continue_processes {
    return 0 if !@stopped;
    kill('KILL', $rescuer);
    waitpid($rescuer, 0);
    kill('CONT', @stopped);
    @stopped = ();
    return $? != 0;
}

sub error_of {
    my ($code) = @_;

    return eval { $code->(); 1 } ? 'no error' : $@;
}

sub wait_until {
    my ($what, $code) = @_;

    my $deadline = time() + PATIENCE_S;
    until (eval { $code->() }) {
        die "timed out waiting until $what: $@\n" if time() > $deadline;
        sleep(0.3);
    }
    return;
}

sub status_of {
    my ($name) = @_;

    return decode_json(run($luna, 'status', '--json', "$dir/$name"));
}

# The other processes that have a file open whose path satisfies a condition.
sub holders {
    my ($is_wanted) = @_;

    my %pids = map { m!^/proc/(\d+)/! ? ($1 => 1) : () } grep { $is_wanted->(readlink($_) // '') } glob('/proc/[0-9]*/fd/*');
    return grep { $_ != $$ } keys %pids;
}

# setpriv makes the server exit with the test, which is after the END block that unmounts.
my $server = fork() // die "cannot start a process - $!\n";
if (!$server) {
    open(STDOUT, '>', "$dir/server.log");
    open(STDERR, '>&', \*STDOUT);
    exec('setpriv', '--pdeathsig', 'KILL', $luna, 'serve', "$dir/lun", '--create', '4G', '--socket', "$dir/nbd", '--export', 'vms')
        or POSIX::_exit(127);
}

END {
    local $? = $?;
    continue_processes();
}

wait_until('the server listens', sub { -S "$dir/nbd" });
my $lun = "nbd+unix:///vms?socket=$dir/nbd";
run($luna, 'mkfs', '-N', 2, '--yes', $lun);
my $one = Node->mount('one', $lun);
my $two = Node->mount('two', $lun);

subtest 'the LUN is unreachable' => sub {
    ok(($one->status())[3], 'active at first');
    # Node one must now read the directories from the LUN.
    my $vm = $two->create(100, 1024);
    pipe(my $reader, my $writer) or die "cannot create a pipe - $!\n";
    stop_processes($server);

    my $reason = qr/^storage 'vms' is offline: .*(?:has not answered|has been unreachable)/;
    like(error_of(sub { $one->call('list_volumes', undef, ['images']) }), $reason, 'a listing that has begun gives up');
    like(error_of(sub { $one->call('list_volumes', undef, ['images']) }), qr/does not respond|$reason/, 'so does the next') for 1 .. 2;
    cmp_ok(scalar(holders(sub { $_[0] =~ m!^\Q$dir\E/.*\.stuck$! })), '<=', 1, 'stuck processes do not pile up');
    my $pipe = readlink('/proc/self/fd/' . fileno($writer));
    is_deeply([grep { $_ != $rescuer } holders(sub { $_[0] eq $pipe })], [], 'they hold no file of the caller');
    like(error_of(sub { $one->status() }), $reason, 'the status gives the reason');
    like(error_of(sub { $one->list() }), $reason, 'so does pvesm list');
    ok(continue_processes(), 'all calls returned during the outage');

    wait_until('the storage is back', sub { ($one->status())[3] && $one->list() && ($two->status())[3] });
    is_deeply($one->list(), $vm->{disks}, 'afterwards the listing works');
};

subtest 'a task survives a short outage' => sub {
    local $PVE::RPCEnvironment::IS_WORKER = 1;
    for my $case ({ name => 'that begins during its activation', vmid => 110 }, { name => 'that Luna has noticed', vmid => 111, is_noticed => 1 }) {
        # Node one must now read the top directory from the LUN.
        mkdir("$dir/two/$case->{vmid}") or die "cannot create a directory - $!\n";
        stop_processes($server);
        wait_until('node one notices the outage', sub { status_of('one')->{silent_luns}->@* }) if $case->{is_noticed};
        continue_processes_in(5);
        is(error_of(sub { $one->create($case->{vmid}, 1024) }), 'no error', $case->{name});
        continue_processes();
    }
};

subtest 'the node is evicted' => sub {
    run($luna, 'tune', "$dir/two", 'lease=6s');
    my @daemon = holders(sub { $_[0] eq "$dir/one.log" });
    # The node fails right after the disk was created, which is now in the VM's configuration.
    my $vm = $one->create(101, 1024);
    stop_processes(@daemon);
    {
        no warnings 'once';
        local $PVE::Storage::Custom::Luna::Mount::STATUS_TIMEOUT_S = 1;
        like(error_of(sub { $one->status() }), qr/is offline: the luna daemon of \S+ does not reply/, 'a daemon that hangs');
    }
    wait_until('node one is recovered', sub { status_of('two')->{members}->@* == 1 });
    ok(continue_processes(), 'the status returned while the daemon hung');
    wait_until('node one knows it', sub { status_of('one')->{health} eq 'STOPPED' });

    my $reason = qr/^storage 'vms' is offline: this host has stopped using the volume: .*luna umount/;
    like(error_of(sub { $one->status() }), $reason, 'the status gives the reason, and says what to do');
    like(error_of(sub { $one->start($vm) }), $reason, 'so does the start of a VM');
    is(error_of(sub { $one->migrate($vm, $two) }), 'no error', 'HA can move the stopped VM away');
    is(error_of(sub { $two->start($vm) }), 'no error', 'and start it on the other node');
    $two->stop($vm);
};

$_->unmount() for $one, $two;

done_testing();
