package StandIn::Protection;

# 'luna protect', 'luna backup' and 'luna vm' of the stand-in. The volume has a policy, which backs up every guest that is not excluded.

use strict;
use warnings;

use File::Basename qw(basename);

use StandIn::Guests;

my $FAULT = \%StandIn::FAULT;

sub protect {
    my ($dir, $option) = @_;

    my $id = basename($dir);
    my $state = $StandIn::STATE;
    if ($option eq '--exclude') {
        die "luna: $dir is not a directory, a VM or an image\n" if !-d $dir;
        $state->{records}->{"exclusion of $id"} = 1;
    } elsif ($option eq '--remove') {
        delete $state->{records}->{"exclusion of $id"} or die "luna: $dir has no policy or exclusion of its own\n";
    } else {
        die "error: unexpected argument '$option'\n" if $option ne '--forget';
        delete $state->{records}->{"job of $id"} if !-e $dir;
    }
    return '';
}

sub back_up {
    my ($options, $dir) = @_;

    my $id = basename($dir);
    my $config = $StandIn::STATE->{guests}->{$id}->{config};
    StandIn::Guests::copy(StandIn::Guests::path($config, $_), "$options->{to}/$id.$_") for StandIn::Guests::drives($config);
    $StandIn::STATE->{archives}->{"$options->{to}/$id"} = {%$config};
    $StandIn::STATE->{records}->{"job of $id"} = 1;
    return '';
}

sub stopped_guest {
    my ($id) = @_;

    my $guest = $StandIn::STATE->{guests}->{$id};
    die "luna: guest $id is running; stop it first\n" if $guest && $guest->{is_running};
    return $guest;
}

sub restore {
    my ($repository, $id, @options) = @_;

    my $archive = "$repository/$id";
    # A new VM keeps the description of its original.
    return StandIn::Guests::create('qemu', $options[1], { archive => $archive, storage => 'vms' }) if $options[0] eq '--as';
    die "error: unexpected arguments '@options'\n" if "@options" ne '--replace --register';
    my $guest = stopped_guest($id) // return StandIn::Guests::create('qemu', $id, { archive => $archive, storage => 'vms' });
    my @drives = grep { $_ ne 'scsi1' || !$FAULT->{'half-restore'} } StandIn::Guests::drives($guest->{config});
    StandIn::Guests::copy("$archive.$_", StandIn::Guests::path($guest->{config}, $_)) for @drives;
    return '';
}

sub run {
    my ($command, @args) = @_;

    return protect(@args) if $command eq 'protect';
    my $name = "$command " . shift(@args);
    return '' if $name eq 'backup init';
    return back_up(StandIn::parse('to', @args)) if $name eq 'backup run';
    return restore(@args) if $name eq 'vm restore';
    die "error: unrecognized subcommand '$name'\n" if $name ne 'vm rollback';
    my ($options, undef, $id) = StandIn::parse('at', @args);
    return StandIn::Guests::rollback(stopped_guest($id), {}, $options->{at});
}

1;
