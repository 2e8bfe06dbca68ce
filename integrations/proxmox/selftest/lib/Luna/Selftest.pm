package Luna::Selftest;

# The command line of luna-proxmox-selftest, and the order of its steps.
#
# The test uses Proxmox VE only through its commands, so it does not depend on its Perl modules. A step is a function of the test state. It
# dies to fail, and returns 'SKIP reason' if it does not apply. The last step destroys the guests, and runs whatever happened before.

use strict;
use warnings;

use File::Temp ();
use Getopt::Long qw(GetOptionsFromArray);

use Luna::Selftest::Command;
use Luna::Selftest::Exclusion;
use Luna::Selftest::Guest;
use Luna::Selftest::Node;
use Luna::Selftest::Report;
use Luna::Selftest::Steps::Cleanup;
use Luna::Selftest::Steps::Container;
use Luna::Selftest::Steps::Copies;
use Luna::Selftest::Steps::Recovery;
use Luna::Selftest::Steps::Setup;
use Luna::Selftest::Steps::Vm;

use constant { PASSED => 0, FAILED => 1, NOT_STARTED => 2, INTERRUPTED => 130 };

my $USAGE = <<'END';
Usage: luna-proxmox-selftest STORAGE [--other NODE] [--template VOLUME] [--yes]
       luna-proxmox-selftest STORAGE --clean [--yes]

Tests a Luna storage with temporary guests, and writes a report to the current directory.

  --other NODE        also test migration to this node
  --template VOLUME   also test a container, created from this template
  --clean             only destroy the guests that an earlier test has left
  --yes               do not ask for confirmation
END

# 'needs' names the part of the test state that earlier steps must have provided.
my @STEPS = (
    { name => 'the nodes are set up', run => \&Luna::Selftest::Steps::Setup::nodes },
    { name => 'new disks are raw', needs => 'images_dir', run => \&Luna::Selftest::Steps::Setup::formats },
    { name => 'a VM starts', needs => 'images_dir', run => \&Luna::Selftest::Steps::Vm::start },
    { name => 'online snapshots and resizing', needs => 'vm', run => \&Luna::Selftest::Steps::Vm::snapshots },
    { name => 'live migration', needs => 'vm', run => \&Luna::Selftest::Steps::Vm::live_migration },
    { name => 'rollback', needs => 'vm', run => \&Luna::Selftest::Steps::Vm::rollback },
    { name => 'rollback after an offline migration', needs => 'vm', run => \&Luna::Selftest::Steps::Vm::rollback_elsewhere },
    { name => 'clones, disk moves and templates', needs => 'images_dir', run => \&Luna::Selftest::Steps::Copies::clones },
    { name => 'backup and restore', needs => 'images_dir', run => \&Luna::Selftest::Steps::Copies::backups },
    { name => 'a container', needs => 'images_dir', run => \&Luna::Selftest::Steps::Container::life_cycle },
    { name => "Luna's rollback and restores", needs => 'images_dir', run => \&Luna::Selftest::Steps::Recovery::restores },
);
my $CLEANUP = { name => 'nothing is left behind', run => \&Luna::Selftest::Steps::Cleanup::everything };

# Returns the exit status.
sub main {
    my (@args) = @_;

    my %options;
    my $is_understood = GetOptionsFromArray(\@args, \%options, qw(other=s template=s clean yes help|h));
    if ($is_understood && $options{help}) {
        print $USAGE;
        return PASSED;
    }
    if (!$is_understood || @args != 1 || $args[0] !~ m/^[a-z][\w.-]*\z/ai) {
        print STDERR $USAGE;
        return NOT_STARTED;
    }
    STDOUT->autoflush(1);
    my $status = eval {
        die "this command needs root; run it as root on a Proxmox VE node\n" if $> != 0;
        $options{clean} ? clean($args[0], \%options) : run(prepare($args[0], \%options), \%options);
    };
    print STDERR "error: $@" if !defined($status);
    return $status // NOT_STARTED;
}

# Questions go to standard error, because standard output is TAP.
sub confirm {
    my ($options, $plan) = @_;

    print STDERR $plan;
    return if $options->{yes};
    print STDERR 'Continue? [y/N] ';
    my $answer = readline(STDIN) // '';
    die "not confirmed, so nothing was changed; answer 'y', or use --yes\n" if $answer !~ m/^y(?:es)?$/i;
    return;
}

# The test state. Nothing is changed yet.
sub prepare {
    my ($storage, $options) = @_;

    my @nodes = Luna::Selftest::Node::all();
    my ($here) = grep { $_->{local} } @nodes;
    my $config = eval { $here->get("/storage/$storage") }
        or die "cannot read the storage '$storage'; check that 'pvesm status' lists it, and that luna-proxmox is installed: $@";
    die "storage '$storage' has the type '$config->{type}'; specify a storage of the type 'luna'\n" if $config->{type} ne 'luna';
    my %content = map { $_ => 1 } split(/,/, $config->{content});
    die "storage '$storage' does not hold VM disks; add the content type 'images' with 'pvesm set'\n" if !$content{images};

    my %is_listed = map { $_ => 1 } split(/,/, $config->{nodes} // '');
    my @users = grep { $_->{online} && (!%is_listed || $is_listed{ $_->{name} }) } @nodes;
    die "storage '$storage' is not available on this node; run the test on one of: $config->{nodes}\n" if !grep { $_->{local} } @users;
    my @others = grep { !$_->{local} } @users;
    my ($other) = grep { $_->{name} eq ($options->{other} // '') } @others;
    if (defined($options->{other}) && !$other) {
        my $names = join(', ', map { $_->{name} } @others) || 'none';
        die "cannot migrate to '$options->{other}'; specify another node that is online and has the storage (found: $names)\n";
    }
    return {
        storage => $storage,
        config => $config,
        content => \%content,
        template => $options->{template},
        nodes => \@nodes,
        users => \@users,
        here => $here,
        other => $other,
        ids => [],
    };
}

sub plan_text {
    my ($test) = @_;

    my $nodes = join(' and ', map { $_->{name} } grep { defined } @$test{qw(here other)});
    my $containers = $test->{template} ? " and 2 containers from $test->{template}" : '';
    return <<"END";
This test creates 13 small VMs$containers on the storage '$test->{storage}', on $nodes.
They have unused IDs above 900000000, the tag luna-selftest, no network and no HA. The VMs use less than 1 GiB.
One disk of 128 MiB is moved to another storage of this node and back, and backups are written to a temporary directory.
The policies of 'luna protect' get an exclusion for each of these guests.
All of this is deleted at the end, even after Ctrl-C. No other guest and no other configuration is changed.
END
}

sub run {
    my ($test, $options) = @_;

    confirm($options, plan_text($test));
    my $report = $test->{report} = Luna::Selftest::Report->new(@STEPS + 1);
    my $backups = File::Temp->newdir('luna-proxmox-selftest-XXXXXX', DIR => $ENV{TMPDIR} // '/var/tmp');
    # vzdump reads its temporary files as the root user of an unprivileged container
    chmod(0711, $backups) or die "cannot change the permissions of '$backups': $!\n";
    $test->{backup_dir} = "$backups";

    local @SIG{qw(INT TERM HUP)} = (\&Luna::Selftest::Command::interrupt) x 3;
    # a closed terminal or pipe must not prevent the cleanup
    local $SIG{PIPE} = sub { };
    $report->versions(grep { $_->{online} } $test->{nodes}->@*);
    for my $step (@STEPS) {
        last if Luna::Selftest::Command::is_interrupted();
        run_step($test, $step);
    }
    my $is_interrupted = Luna::Selftest::Command::is_interrupted();
    local $Luna::Selftest::Command::IS_CLEANING_UP = 1;
    if ($is_interrupted) {
        eval { $CLEANUP->{run}->($test); 1 } or $report->note($@);
        $report->bail_out('The test was interrupted.');
    } else {
        run_step($test, $CLEANUP);
    }
    $report->finish($test->{users}->@*);
    return $is_interrupted ? INTERRUPTED : $report->{failures} ? FAILED : PASSED;
}

sub run_step {
    my ($test, $step) = @_;

    my $needs = $step->{needs} // 'here';
    return $test->{report}->pass($step->{name}, 'SKIP an earlier step failed') if !$test->{$needs};
    Luna::Selftest::Command::take_log();
    my $directive;
    return $test->{report}->pass($step->{name}, $directive) if eval { $directive = $step->{run}->($test); 1 };
    my $error = $@;
    return if $error eq Luna::Selftest::Command::INTERRUPTION;
    # the state of the VM is unknown now, so further results would only mislead
    delete $test->{vm};
    return $test->{report}->fail($step->{name}, $error, Luna::Selftest::Command::take_log());
}

sub clean {
    my ($storage, $options) = @_;

    my @nodes = Luna::Selftest::Node::all();
    my ($here) = grep { $_->{local} } @nodes;
    my ($guests, @errors) = Luna::Selftest::Guest::find_own(\@nodes);
    if (@$guests) {
        confirm($options, join('', "These guests of earlier tests will be destroyed:\n", map { "  $_->{id} on $_->{node}->{name}\n" } @$guests));
        my $images_dir = $here->images_dir($storage);
        for my $guest (@$guests) {
            my @failures = Luna::Selftest::Guest::destroy_all($guest);
            push @errors, @failures ? @failures : Luna::Selftest::Exclusion::remove($here, $images_dir, $guest->{id});
        }
    }
    print STDERR "error: $_" for @errors;
    print @$guests ? "Destroyed all guests of earlier tests.\n" : "No test has left a guest.\n" if !@errors;
    return @errors ? FAILED : PASSED;
}

1;
