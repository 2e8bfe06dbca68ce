package PVE::Storage::Custom::Luna::Command;

# Runs the luna command.

use strict;
use warnings;

use Exporter qw(import);

use PVE::Tools qw(run_command);

our @EXPORT_OK = qw(luna);

# Where luna may be installed. Tests replace the list.
our @PROGRAMS = qw(/usr/sbin/luna /usr/local/sbin/luna);

# Runs luna with these arguments, and with the options of run_command. Dies with its message if it fails.
sub luna {
    my ($args, %options) = @_;

    my ($program) = grep { -x $_ } @PROGRAMS;
    die "luna is not installed (looked for @PROGRAMS); install the package luna\n" if !$program;
    my $message = '';
    eval { run_command([$program, @$args], outfunc => sub { }, errfunc => sub { $message .= "$_[0]\n" }, %options) };
    # The message of luna says more than that of run_command: it names the files, and what to do.
    die($message || $@) if $@;
    warn $message if $message;
    return;
}

1;
