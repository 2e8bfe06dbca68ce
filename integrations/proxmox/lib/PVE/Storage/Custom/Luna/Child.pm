package PVE::Storage::Custom::Luna::Child;

# Runs a job that may block on a mount in a child process, which the caller can abandon.
#
# While the LUN is unreachable, a process that touches the mount sleeps in state D, where not even SIGKILL ends it. The time limits of
# Proxmox VE do not help, because they wait for the child that they have killed.
#
# Invariants:
# - The caller never waits for a child that has not finished its job.
# - A child keeps none of the caller's files open, so an abandoned one holds no lock, socket or pipe of the caller.
# - While a process of an abandoned job exists, no process on this node starts a job of the same name, unless a task needs it.

use strict;
use warnings;

use Exporter qw(import);
use Fcntl qw(:flock F_SETFD);
use IO::Select;
use POSIX ();
use Storable ();
use Time::HiRes qw(clock_gettime CLOCK_MONOTONIC);

our @EXPORT_OK = qw(run_in_child runtime_file);

# The interval at which the caller checks a job that has not finished.
use constant CHECK_INTERVAL_S => 1;

# Luna's runtime directory, which only root can write to. It holds the lock files of the jobs. Tests replace it.
our $RUN_DIR = '/run/luna';

my $is_child = 0;

# The process IDs of abandoned children that have not been reaped yet.
my @abandoned;

# Runs a job, and returns a reference to the list of its results. Its warnings and its error are passed on. Returns undef if the job is
# stuck, or if an earlier one of this name still is.
#
#   name       identifies the job on this node
#   code       the job
#   timeout_s  how long the job may make no progress
#   check      optional; is called at intervals, and dies if further waiting is pointless
#   may_wait   optional; the time of the checks does not count
#   is_needed  optional; runs the job even if an earlier one is stuck
sub run_in_child {
    my (%job) = @_;

    return [$job{code}->()] if $is_child;
    @abandoned = grep { waitpid($_, POSIX::WNOHANG) == 0 } @abandoned;
    my $lock = open_lock($job{name});
    return if !flock($lock, LOCK_SH | LOCK_NB) && !$job{is_needed};
    flock($lock, LOCK_UN);

    pipe(my $reader, my $writer) or die "cannot create a pipe - $!\n";
    my $pid = fork() // die "cannot start a process - $!\n";
    if (!$pid) {
        eval { serve($job{code}, $writer, $lock) };
        # This skips the END blocks and destructors of the caller.
        POSIX::_exit(0);
    }
    POSIX::setpgid($pid, $pid);
    close($writer);

    # The caller's own alarm or signal handler may also end the wait.
    my $reply = eval { await_reply($pid, $reader, \%job) };
    if (!$reply) {
        my $error = $@;
        abandon($pid, $lock);
        die $error if $error;
        return;
    }
    waitpid($pid, 0);
    warn $_ for $reply->{warnings}->@*;
    die $reply->{error} if defined($reply->{error});
    return $reply->{results};
}

sub runtime_file {
    my ($name) = @_;

    my ($file_name) = ($name =~ s/[^\w.]+/-/gar) =~ m/^(.*)$/; # untaint
    return "$RUN_DIR/proxmox-$file_name";
}

sub open_lock {
    my ($name) = @_;

    my $path = runtime_file("$name.stuck");
    open(my $lock, '>>', $path) or die "cannot open '$path' - $!\n";
    return $lock;
}

# The child's side: runs the job, and sends the reply.
sub serve {
    my ($code, $writer, $lock) = @_;

    $is_child = 1;
    POSIX::setpgid(0, 0);
    my @handled = grep { !m/^__/ && ref($SIG{$_}) } keys %SIG;
    local @SIG{@handled} = ('DEFAULT') x @handled;
    release_files(fileno($writer), fileno($lock));
    # The process that gets stuck may be a command that the job runs, so commands must inherit the lock file.
    fcntl($lock, F_SETFD, 0);

    my $reply = { warnings => [] };
    local $SIG{__WARN__} = sub { push $reply->{warnings}->@*, "$_[0]" };
    eval { $reply->{results} = [$code->()]; 1 } or $reply->{error} = "$@";
    local $\ = undef;
    print {$writer} pack('N/a*', Storable::freeze($reply));
    close($writer);
    return;
}

# Redirects all other file descriptors to /dev/null. Closing them would let new files reuse numbers that Perl's handles still refer to.
sub release_files {
    my (@keep) = @_;

    opendir(my $listing, '/proc/self/fd') or die "cannot list /proc/self/fd - $!\n";
    my @all = map { m/^(\d+)$/ } readdir($listing);
    closedir($listing);
    my $null = POSIX::open('/dev/null', POSIX::O_RDWR) // die "cannot open /dev/null - $!\n";
    my %is_kept = map { $_ => 1 } @keep, $null;
    POSIX::dup2($null, $_) for grep { !$is_kept{$_} } sort { $a <=> $b } @all;
    return;
}

# Returns the child's reply, or undef if the child makes no progress for too long.
sub await_reply {
    my ($pid, $reader, $job) = @_;

    my $select = IO::Select->new($reader);
    my $received = '';
    my $last_progress = '';
    my $deadline = clock_gettime(CLOCK_MONOTONIC) + $job->{timeout_s};
    while (length($received) < 4 || length($received) < 4 + unpack('N', $received)) {
        if ($select->can_read(CHECK_INTERVAL_S)) {
            my $count = sysread($reader, $received, 1 << 16, length($received));
            next if $count || (!defined($count) && $!{EINTR});
            die "the process for the job '$job->{name}' has exited without a result\n";
        }
        # The check of a task may wait for the LUN, which is not the fault of the job.
        my $check_began = clock_gettime(CLOCK_MONOTONIC);
        $job->{check}->() if $job->{check};
        $deadline += clock_gettime(CLOCK_MONOTONIC) - $check_began if $job->{may_wait};
        my $progress = page_faults($pid);
        $deadline = clock_gettime(CLOCK_MONOTONIC) + $job->{timeout_s} if $last_progress && $progress ne $last_progress;
        $last_progress = $progress;
        return if clock_gettime(CLOCK_MONOTONIC) >= $deadline;
    }
    my ($frozen) = $received =~ m/\A.{4}(.*)\z/s; # untaint
    return Storable::thaw($frozen);
}

# The minor page faults of a process and of its finished children. They measure progress: listing many images may take minutes, but
# runs one qemu-img after another.
sub page_faults {
    my ($pid) = @_;

    open(my $file, '<', "/proc/$pid/stat") or return 'unknown';
    my $line = <$file> // '';
    close($file);
    my ($own, $of_children) = $line =~ m/.*\) (?:\S+ ){7}(\d+) (\d+) /s or return 'unknown';
    return "$own+$of_children";
}

# The child shares the open lock file, so a lock that is taken now lasts until the last process of the job has exited.
sub abandon {
    my ($pid, $lock) = @_;

    # Another caller holds the lock for a moment when it tests it, or for long if its job is stuck too.
    for (1 .. 5) {
        last if flock($lock, LOCK_EX | LOCK_NB);
        Time::HiRes::sleep(0.01);
    }
    kill('-KILL', $pid);
    push @abandoned, $pid;
    return;
}

1;
