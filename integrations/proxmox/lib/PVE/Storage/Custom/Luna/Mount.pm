package PVE::Storage::Custom::Luna::Mount;

# Finds the Luna mount of a storage, and asks its daemon whether the volume is usable.
#
# Invariant: nothing here touches the mount itself, so nothing blocks while the LUN is unreachable.

use strict;
use warnings;

use Exporter qw(import);
use JSON::PP ();

use PVE::ProcFSTools;
use PVE::Storage::Custom::Luna::Child qw(run_in_child);
use PVE::Storage::Custom::Luna::Command qw(luna);

our @EXPORT_OK = qw(assert_usable daemon_status mount_point);

# How long the daemon may take to report its status. It needs milliseconds, unless the node is overloaded.
our $STATUS_TIMEOUT_S = 5;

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
    # A mount of the first release has the type 'fuse', like those of other file systems; its control socket shows that it is a Luna
    # mount. A link in its place belongs to a mount with the type 'fuse.luna', perhaps on another directory.
    my $socket = "$PVE::Storage::Custom::Luna::Child::RUN_DIR/" . ($dir =~ s!^/!!r =~ s!/!-!gr) . '.sock';
    return $type eq 'fuse.luna' || ($type eq 'fuse' && -S $socket && !-l $socket) ? $dir : undef;
}

# Returns what 'luna status --json' reports for the mount of a storage. Dies if there is no mount, or if its daemon does not reply.
sub daemon_status {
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
    return $results->[0] if $results;
    my $reason = $@ =~ s/^(?:error|luna): //ir || "the luna daemon of $dir does not reply; check its log with 'journalctl -t luna'\n";
    die "storage '$storeid' is offline: $reason";
}

# Like daemon_status(), but also dies, with Luna's reason, if I/O on this node would block or fail.
sub assert_usable {
    my ($storeid, $scfg, $cache) = @_;

    my $report = daemon_status($storeid, $scfg, $cache);
    my $reason = why_unusable($report);
    die "storage '$storeid' is offline: $reason\n" if $reason;
    return $report;
}

# Other problems, such as a failed host or a full volume, leave the storage online: HA needs it then, and so does deleting images.
sub why_unusable {
    my ($report) = @_;

    my ($problem) = grep { ($_->{kind} // '') =~ m/^(?:stopped|lun-away|write-protected)$/ } ($report->{problems} // [])->@*;
    return "$problem->{why}; $problem->{do}" if $problem;
    # Earlier releases report only the state.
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
