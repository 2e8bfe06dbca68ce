package Preloaded;

# Lets the self-test run the stand-in without starting a new Perl for each command, which takes most of the time of a run.

use strict;
use warnings;

use POSIX ();

use Luna::Selftest::Command;
use StandIn;
use StandIn::Guests;
use StandIn::Protection;

my $start = \&Luna::Selftest::Command::start;

no warnings 'redefine';
*Luna::Selftest::Command::start = sub {
    my ($command, $out, $err) = @_;

    return $start->(@_) if !-e "$StandIn::DIR/bin/$command->[0]";
    my $pid = fork() // die "cannot fork: $!\n";
    return $pid if $pid;
    POSIX::_exit(127) if !open(STDOUT, '>&', $out) || !open(STDERR, '>&', $err);
    my $status = eval { StandIn::main(@$command) } // 127;
    close($_) for \*STDOUT, \*STDERR;
    return POSIX::_exit($status);
};

1;
