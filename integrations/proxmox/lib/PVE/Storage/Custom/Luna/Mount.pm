package PVE::Storage::Custom::Luna::Mount;

# Finds the Luna mount of a storage, and asks its daemon whether the volume is usable.
#
# Invariant: nothing here touches the mount itself, so nothing blocks while the LUN is unreachable. Only a task waits for
# the LUN, for a limited time, and it can be stopped meanwhile.

use strict;
use warnings;

use Exporter qw(import);
use JSON::PP ();
use List::Util qw(max);
use Time::HiRes qw(clock_gettime CLOCK_MONOTONIC);

use PVE::ProcFSTools;
use PVE::RPCEnvironment;
use PVE::Storage::Custom::Luna::Child qw(run_in_child runtime_file);
use PVE::Storage::Custom::Luna::Command qw(luna);

our @EXPORT_OK = qw(assert_usable daemon_status is_task mount_point);

# How long the daemon may take to report its status. It needs milliseconds, unless the node is overloaded.
our $STATUS_TIMEOUT_S = 5;

# The default of the volume's setting 'failover', for a daemon that does not report it.
use constant DEFAULT_FAILOVER_MS => 75_000;

# Whether this process runs a task, such as a backup. Unlike pvestatd and the API daemons, it serves nobody else, and so it may wait.
sub is_task {
    return PVE::RPCEnvironment->is_worker();
}

# Returns the mount point if the path of the storage is on a Luna mount, and undef if not. Compares names only, so it cannot hang.
sub mount_point {
    my ($scfg, $cache) = @_;

    my $path = $scfg->{path};
    $cache->{mountdata} //= PVE::ProcFSTools::parse_proc_mounts();
    my $dir = '';
    my $type = '';
    for my $mount ($cache->{mountdata}->@*) {
        my $at = $mount->[1] eq '/' ? '' : $mount->[1];
        # Of two mounts on one directory, the later one is visible.
        ($dir, $type) = ($at, $mount->[2]) if length($at) >= length($dir) && "$path/" =~ m!^\Q$at\E/!;
    }
    ($dir) = $dir =~ m!^(.*)$!s; # untaint
    return $type eq 'fuse.luna' ? $dir : undef;
}

# Returns what 'luna status --json' reports for the mount of a storage. Returns undef if its daemon does not reply in time.
sub ask_daemon {
    my ($storeid, $scfg, $cache) = @_;

    my $dir = mount_point($scfg, $cache)
        // die "storage '$storeid' is offline: no Luna volume is mounted on '$scfg->{path}'; mount it, or, if this path contains"
        . " a symbolic link, add the storage with its real path\n";
    my $ask = sub {
        my $json = '';
        # Reading the replication sets can take seconds, and their state must not keep a VM from starting.
        local $ENV{LUNA_STATUS_NO_REPLICATION} = 1;
        luna(['status', '--json', $dir], outfunc => sub { $json .= shift });
        return JSON::PP::decode_json($json);
    };
    my $results = eval { run_in_child(name => "status$dir", code => $ask, timeout_s => $STATUS_TIMEOUT_S) };
    die "storage '$storeid' is offline: " . $@ =~ s/^(?:error|luna): //ir if $@;
    return $results ? $results->[0] : undef;
}

sub no_reply {
    my ($scfg, $cache) = @_;

    my $dir = mount_point($scfg, $cache) // $scfg->{path};
    return "the luna daemon of $dir does not reply; check its log with 'journalctl -t luna'";
}

# Like ask_daemon(), but dies if the daemon does not reply.
sub daemon_status {
    my ($storeid, $scfg, $cache) = @_;

    return ask_daemon($storeid, $scfg, $cache) // die "storage '$storeid' is offline: " . no_reply($scfg, $cache) . "\n";
}

# Like daemon_status(), but also dies, with Luna's reason, if I/O on this node would block or fail.
#
# Proxmox VE activates a storage again for each step of a task, and an error leaves the task half done. So a task waits for as long as a
# path failover may take, as the guests do.
sub assert_usable {
    my ($storeid, $scfg, $cache) = @_;

    # A link whose target is the time at which any process has noticed the outage, so that later tasks do not wait anew. pvestatd keeps it current.
    my $outage = runtime_file("$scfg->{path}.outage");
    my $has_waited = 0;
    my $report;
    while (1) {
        $report = ask_daemon($storeid, $scfg, $cache);
        my $reason = $report ? why_unusable($report) : no_reply($scfg, $cache);
        last if !$reason;
        my $now = clock_gettime(CLOCK_MONOTONIC);
        symlink($now, $outage);
        my $waited_s = $now - (readlink($outage) // $now);
        die "storage '$storeid' is offline: $reason\n" if !is_task() || !is_worth_waiting($report // {}, $waited_s);
        print STDERR "waiting for storage '$storeid': $reason\n" if !$has_waited++;
        Time::HiRes::sleep(1);
    }
    unlink($outage);
    return $report;
}

# After an eviction or a long outage, the start of a guest must fail without delay, so that HA tries another node.
sub is_worth_waiting {
    my ($report, $waited_s) = @_;

    return 0 if $report->{reason} || ($report->{state} // '') eq 'withdrawn';
    my $outage_ms = max($waited_s * 1000, map { $_->{ms} } ($report->{silent_luns} // [])->@*);
    return $outage_ms < ($report->{timing}->{failover} || DEFAULT_FAILOVER_MS);
}

# Other problems, such as a failed host or a full volume, leave the storage online: HA needs it then, and so does deleting images.
sub why_unusable {
    my ($report) = @_;

    my ($problem) = grep { ($_->{kind} // '') =~ m/^(?:stopped|lun-away|write-protected)$/ } ($report->{problems} // [])->@*;
    return "$problem->{why}; $problem->{do}" if $problem;
    my $advice = "see 'luna status'";
    return "this host has stopped using the volume: $report->{reason}; $advice" if $report->{reason};
    return "the state of this host is '$report->{state}'; $advice" if $report->{state} ne 'member';
    # I/O blocks long before the lease expires and the host pauses.
    if (my ($silent) = ($report->{silent_luns} // [])->@*) {
        return sprintf('%s has not answered for %d s; %s', $silent->{lun} // 'the LUN', $silent->{ms} / 1000, $advice);
    }
    return $report->{space} ? '' : "the volume is still being mounted; $advice";
}

1;
