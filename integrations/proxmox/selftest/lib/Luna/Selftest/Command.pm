package Luna::Selftest::Command;

# Runs programs with a time limit, and keeps a log of them for the report.
#
# Ctrl-C does not reach a running program: a task of Proxmox VE that is interrupted can leave a locked guest without its tag, which the
# cleanup could not recognize. The program finishes, and the next one is refused. A second Ctrl-C stops the program.

use strict;
use warnings;

use POSIX ();

use constant INTERRUPTION => "interrupted\n";

# The time limit of one program, and how long a condition may take to become true. Tests shorten them.
our $TIMEOUT_SECONDS = 600;
our $SETTLE_SECONDS = 60;

# While this is set, programs run even after an interruption.
our $IS_CLEANING_UP = 0;

my $interruptions = 0;
my $running_pid;
my $log = '';

# The signal handler.
sub interrupt {
    if (!$interruptions++) {
        print STDERR "\nWaiting for the current command, then cleaning up. Press Ctrl-C again to stop the command.\n";
    } elsif ($running_pid) {
        kill('TERM', -$running_pid);
    }
    return;
}

sub is_interrupted {
    return $interruptions > 0;
}

# The commands and their output since the last call.
sub take_log {
    my $taken = $log;
    $log = '';
    return $taken;
}

# The words as a command line for a shell.
sub quote {
    my (@words) = @_;

    return join(' ', map { m{^[\w/.,:=+@%-]+\z}a ? $_ : q{'} . s/'/'\\''/gr . q{'} } @words);
}

sub start {
    my ($command, $out, $err) = @_;

    my $pid = fork() // die "cannot start $command->[0]: $!\n";
    return $pid if $pid;
    POSIX::setsid();
    local $ENV{LC_ALL} = 'C';
    if (open(STDIN, '<', '/dev/null') && open(STDOUT, '>&', $out) && open(STDERR, '>&', $err)) {
        local $SIG{__WARN__} = sub { };
        exec { $command->[0] } @$command or print STDERR "cannot run $command->[0]: $!\n";
    }
    return POSIX::_exit(127);
}

# Returns the exit status, or undef if the program had to be abandoned. A process that waits for a LUN may never exit.
sub wait_for {
    my ($pid) = @_;

    $running_pid = $pid;
    my $status = eval {
        local $SIG{ALRM} = sub { die "timeout\n" };
        alarm($TIMEOUT_SECONDS);
        waitpid($pid, 0);
        alarm(0);
        $? & 127 ? 128 + ($? & 127) : $? >> 8;
    };
    $running_pid = undef;
    kill('TERM', -$pid) if !defined($status);
    return $status;
}

sub content_of {
    my ($file) = @_;

    seek($file, 0, 0);
    local $/ = undef;
    return readline($file) // '';
}

# Runs a program. Returns its standard output as 'out', both outputs as 'all', and an 'error' if it failed.
sub attempt {
    my ($label, @command) = @_;

    die INTERRUPTION if $interruptions && !$IS_CLEANING_UP;
    # files, not pipes: a daemon that the program starts may keep them open
    open(my $out, '+>', undef) or die "cannot create a temporary file: $!\n";
    open(my $err, '+>', undef) or die "cannot create a temporary file: $!\n";
    my $status = wait_for(start(\@command, $out, $err));
    my %result = (out => content_of($out));
    $result{all} = $result{out} . content_of($err);
    if (!defined($status)) {
        $result{error} = "$label did not finish within $TIMEOUT_SECONDS s\n";
    } elsif ($status) {
        my @last_lines = grep { m/\S/ } split(/\n/, $result{all});
        splice(@last_lines, 0, -3) if @last_lines > 3;
        $result{error} = join("\n  ", "$label failed with exit status $status", @last_lines) . "\n";
    }
    $log .= POSIX::strftime('%T', localtime) . " $label\n" . ($result{all} =~ s/^(?=.)/    /gmr =~ s/(?<=[^\n])\z/\n/r);
    return \%result;
}

# Repeats a check until it returns no problems, or the time is up. Returns the last problems.
sub settle {
    my ($check) = @_;

    my $deadline = time() + $SETTLE_SECONDS;
    my @problems = $check->();
    while (@problems && time() < $deadline) {
        sleep(2);
        @problems = $check->();
    }
    return @problems;
}

1;
