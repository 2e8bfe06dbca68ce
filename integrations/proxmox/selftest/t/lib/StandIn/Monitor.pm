package StandIn::Monitor;

# The monitor of a VM of the stand-in. t/qemu.t runs the same commands in a real QEMU.

use strict;
use warnings;

sub write_at {
    my ($path, $offset, $bytes) = @_;

    open(my $file, '+<', $path) or die "cannot open $path: $!\n";
    seek($file, $offset, 0);
    print {$file} $bytes;
    close($file) or die "cannot write $path: $!\n";
    return;
}

sub run {
    my ($guest, $command) = @_;

    return "ERROR: VM $guest->{id} not running\n" if !$guest->{is_running};
    my $path_of = sub { StandIn::path_of($guest->{config}->{ $_[0] } =~ s/,.*//r) };
    return "VM status: running\r\n" if $command eq 'info status';
    if (my ($drive, $byte, $offset, $length) = $command =~ m/^qemu-io -d (scsi\d) "write -P (\d+) (\d+) (\d+)"$/) {
        return '' if $StandIn::FAULT{'direct-loses-writes'} && StandIn::is_direct($path_of->($drive));
        # like QEMU, it says nothing about a write that fails
        write_at($path_of->($drive), $offset, chr($byte) x $length) if $offset + $length <= -s $path_of->($drive);
    } elsif ($command =~ m/^nbd_server_start unix:(.*)/) {
        return "Error: NBD server already running\r\n" if $guest->{socket};
        $guest->{socket} = $1;
    } elsif ($command =~ m/^nbd_server_add drive-(scsi\d)$/ && $guest->{socket}) {
        my $exported = $1;
        $StandIn::STATE->{exports}->{"$guest->{node} nbd+unix:///drive-$exported?socket=$guest->{socket}"} = $path_of->($exported);
    } elsif ($command eq 'nbd_server_stop' && delete($guest->{socket})) {
        delete $StandIn::STATE->{exports};
    } else {
        return "unknown command: '$command'\r\n";
    }
    return '';
}

1;
