#!/usr/bin/perl -T

# Jobs in a child process that the caller can abandon.

use strict;
use warnings;

use File::Temp qw(tempdir);
use POSIX ();
use Scalar::Util qw(tainted);
use Test::More;
use Time::HiRes qw(sleep);

use PVE::Storage::Custom::Luna::Child qw(run_in_child);

local $ENV{PATH} = '/usr/bin:/bin';
delete @ENV{qw(IFS CDPATH ENV BASH_ENV)};
my $dir = tempdir(CLEANUP => 1);
local $PVE::Storage::Custom::Luna::Child::RUN_DIR = $dir;

sub job {
    my ($code, %options) = @_;

    return scalar(run_in_child(name => 'list/srv/vms', code => $code, timeout_s => 600, %options));
}

subtest 'results, warnings and errors reach the caller' => sub {
    my $warnings = '';
    local $SIG{__WARN__} = sub { $warnings .= shift };
    my $results = job(sub { warn "careful\n"; return ({ size => 1 << 40 }, 'x' x 200_000) });
    is_deeply($results, [{ size => 1 << 40 }, 'x' x 200_000], 'results that are larger than a pipe');
    ok(!tainted($results->[1]), 'they are not tainted');
    is($warnings, "careful\n", 'a warning');
    is(eval { job(sub { die "broken\n" }) } // $@, "broken\n", 'an error');
    like(eval { job(sub { POSIX::_exit(1) }, name => 'crash') } // $@, qr/exited without a result/, 'a crash');
};

subtest 'a job that makes progress may exceed its time limit' => sub {
    my $checks = 0;
    my $until_told = sub { system('sleep', '0.1') until -e "$dir/enough"; return 'done' };
    my $check = sub { mkdir("$dir/enough") if ++$checks == 3 };
    is_deeply(job($until_told, timeout_s => 1.9, check => $check), ['done'], 'it finishes');
};

subtest 'a command that survives the kill blocks further jobs' => sub {
    # A command in its own session stands for one in state D.
    my $stuck = sub { system('setsid', 'sh', '-c', "touch $dir/stuck; while [ -e $dir/stuck ]; do sleep 0.1; done") };
    is(eval { job($stuck, check => sub { die "unreachable\n" if -e "$dir/stuck" }) } // $@, "unreachable\n", 'the check ends the wait');
    is(job(sub { mkdir("$dir/started") }), undef, 'the next job is reported as stuck');
    ok(!-e "$dir/started", 'and is not started');
    is_deeply(job(sub { 1 }, name => 'list/srv/other'), [1], 'other storages are not affected');
    unlink("$dir/stuck");
    my $results;
    for (1 .. 600) {
        last if $results = job(sub { 1 });
        sleep(0.1);
    }
    is_deeply($results, [1], 'jobs run again after the command has exited');
    is(waitpid(-1, POSIX::WNOHANG), -1, 'no zombie is left');
};

done_testing();
