package PVE::Tools;

# Stand-in for tests: runs a command and passes each line of its output on.

use strict;
use warnings;

use Exporter qw(import);
use File::Temp ();
use POSIX ();

our @EXPORT_OK = qw(run_command);

sub run_command {
    my ($command, %options) = @_;

    my ($out, $err) = map { File::Temp->new() } 1 .. 2;
    my $pid = fork() // die "fork failed - $!\n";
    if (!$pid) {
        open(STDOUT, '>&', $options{output} ? $options{output} =~ s/^>&//r : $out);
        open(STDERR, '>&', $err);
        eval { exec { $command->[0] } @$command };
        print STDERR $@ || "$!\n";
        close(STDERR);
        POSIX::_exit(127); # without the END blocks of the test
    }
    waitpid($pid, 0);
    my $status = $?;
    for ([$out, $options{outfunc}], [$err, $options{errfunc}]) {
        my ($file, $function) = @$_;
        seek($file, 0, 0);
        while (my $line = <$file>) {
            chomp($line);
            $function ? $function->($line) : print STDERR "$line\n";
        }
    }
    die "command '@$command' failed: exit code " . ($status >> 8) . "\n" if $status;
    return;
}

1;
