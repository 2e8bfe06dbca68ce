package Luna::Selftest::Steps::Cleanup;

# The last step: destroys the guests of this run, and checks that nothing of them is left. It reports leftovers, and does not remove them.

use strict;
use warnings;

use Luna::Selftest::Command;
use Luna::Selftest::Exclusion;
use Luna::Selftest::Guest;

# Directories and allocation metadata may keep some space.
use constant MAX_LOST_BYTES => 64 << 20;

sub devices_left {
    my ($test, $node) = @_;

    my $owners = join('|', $test->{ids}->@*);
    my @backing_files = split(/\n/, $node->run(qw(losetup --list --noheadings --output BACK-FILE))->{out});
    return (
        (map { "$node->{name} still has $_ attached\n" } $node->attached_images($test->{ids}->@*)),
        (map { "$node->{name} still has a loop device for $_\n" } grep { m{/(?:vm|base)-(?:$owners)-} } @backing_files),
    );
}

# The files in the directories of all guests: those of this run as 'own', and the 'others'.
sub image_files {
    my ($test) = @_;

    my $owners = join('|', $test->{ids}->@*);
    my %files = (own => [], others => []);
    for my $path (sort split(/\n/, $test->{here}->run('find', $test->{images_dir}, qw(-ignore_readdir_race -mindepth 2 -maxdepth 2))->{out})) {
        push $files{ $path =~ m{/(?:$owners)/[^/]+\z} ? 'own' : 'others' }->@*, $path;
    }
    return \%files;
}

sub space_missing {
    my ($test) = @_;

    my $free_bytes = $test->{here}->luna_status()->{space}->{free_bytes} // return "'luna status' shows no free space\n";
    my $lost_bytes = $test->{free_bytes} - $free_bytes;
    return $lost_bytes > MAX_LOST_BYTES ? sprintf("the volume has %d MiB less free space than before the test\n", $lost_bytes >> 20) : ();
}

# Skips the guests that still exist, because --clean finds an exclusion only through its guest.
sub remove_exclusions {
    my ($test) = @_;

    my %exists = map { $_->{vmid} => 1 } $test->{here}->get('/cluster/resources', '--type', 'vm')->@*;
    my @destroyed = grep { !$exists{$_} } sort keys $test->{is_excluded}->%*;
    return map { Luna::Selftest::Exclusion::remove(@$test{qw(here images_dir)}, $_) } @destroyed;
}

sub everything {
    my ($test) = @_;

    return 'SKIP no guest was created' if !$test->{ids}->@*;
    my ($guests, @errors) = Luna::Selftest::Guest::find_own($test->{nodes}, $test->{ids});
    push @errors, Luna::Selftest::Guest::destroy_all(@$guests);
    my @problems = remove_exclusions($test);
    die join('', @problems, @errors) . "When the cause is fixed, run: luna-proxmox-selftest $test->{storage} --clean\n" if @errors;

    my $files = image_files($test);
    push @problems, map { "the file $_ is left\n" } $files->{own}->@*;
    push @problems, Luna::Selftest::Command::settle(sub { map { devices_left($test, $_) } $test->{mounted}->@* });
    # the space of a deleted file is freed in the background
    my @missing = Luna::Selftest::Command::settle(sub { space_missing($test) });
    if (@missing && $files->{others}->@*) {
        $test->{report}->note("$missing[0]Other guests use the storage, and may have written this much.");
    } else {
        push @problems, @missing;
    }
    die join('', @problems) if @problems;
    return;
}

1;
