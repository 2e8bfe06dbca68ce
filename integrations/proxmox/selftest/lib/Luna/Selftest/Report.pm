package Luna::Selftest::Report;

# Prints the results as TAP, and writes the report file: the same lines, plus versions and logs as TAP comments.
#
# Each line is written at once, so the file is useful even if the node hangs later.

use strict;
use warnings;

use Fcntl qw(O_CREAT O_EXCL O_WRONLY);
use IO::Handle ();
use POSIX qw(strftime);

sub new {
    my ($class, $steps) = @_;

    my @now = localtime;
    my $path = strftime('luna-proxmox-selftest-%Y%m%d-%H%M%S.txt', @now);
    sysopen(my $file, $path, O_WRONLY | O_CREAT | O_EXCL, 0600)
        or die "cannot create the report '$path': $!; run the test in a writable directory\n";
    $file->autoflush(1);
    my $self = bless({ path => $path, file => $file, started => strftime('%F %T', @now), number => 0, failures => 0 }, $class);
    $self->line("1..$steps");
    return $self;
}

sub line {
    my ($self, $line) = @_;

    print { $self->{file} } "$line\n";
    print "$line\n";
    return;
}

sub note {
    my ($self, $text) = @_;

    $self->line("# $_") for split(/\n/, $text);
    return;
}

# A section that only the file has.
sub section {
    my ($self, $title, $text) = @_;

    print { $self->{file} } map { "# $_\n" } "---- $title", split(/\n/, $text);
    return;
}

sub pass {
    my ($self, $name, $directive) = @_;

    return $self->line('ok ' . ++$self->{number} . " - $name" . ($directive ? " # $directive" : ''));
}

sub fail {
    my ($self, $name, $error, $log) = @_;

    $self->{failures}++;
    $self->line('not ok ' . ++$self->{number} . " - $name");
    $self->note($error);
    return $self->section("commands of step $self->{number}", $log);
}

sub bail_out {
    my ($self, $reason) = @_;

    return $self->line("Bail out! $reason");
}

sub output_of {
    my ($node, @command) = @_;

    return eval { $node->attempt(@command)->{all} } // $@;
}

sub versions {
    my ($self, @nodes) = @_;

    for my $node (@nodes) {
        $node->{versions} = output_of($node, 'pveversion', '--verbose');
        $self->section("versions on $node->{name}", output_of($node, 'luna', '--version') . $node->{versions});
    }
    return;
}

sub finish {
    my ($self, @nodes) = @_;

    for my $node ($self->{failures} ? @nodes : ()) {
        my @journal = ('journalctl', '--no-pager', '--identifier', 'luna', '--lines', 500, '--since', $self->{started});
        $self->section("log of Luna on $node->{name}", output_of($node, @journal));
    }
    print close($self->{file}) ? "# The report is in $self->{path}\n" : "# Cannot write the report '$self->{path}': $!\n";
    return;
}

1;
