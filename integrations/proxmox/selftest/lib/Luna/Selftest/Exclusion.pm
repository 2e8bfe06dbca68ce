package Luna::Selftest::Exclusion;

# Keeps the policies of 'luna protect' away from the guests of the test.
#
# A policy would back up and replicate them, keep those copies for good, and report the volume as degraded once the guests are destroyed.
#
# Invariant: only a directory that the test has created is excluded, so no other guest loses its protection.

use strict;
use warnings;

use File::Path qw(remove_tree);

# Must be called before the guest gets its first disk.
sub add {
    my ($test, $id) = @_;

    my $dir = "$test->{images_dir}/$id";
    mkdir($dir) or die "cannot create '$dir': $!\n";
    $test->{is_excluded}->{$id} = 1;
    $test->{here}->run('luna', 'protect', $dir, '--exclude');
    return;
}

# Removes what Luna has recorded about a destroyed guest. Returns any error.
sub remove {
    my ($node, $images_dir, $id) = @_;

    my $dir = "$images_dir/$id";
    rmdir($dir);
    my $mounts = eval { $node->json(qw(findmnt --json --output TARGET --target), $images_dir)->{filesystems} };
    return "guest $id is gone, but may still be excluded; once the storage is mounted, run 'luna protect $dir --remove': $@" if !$mounts;
    remove_tree("$mounts->[-1]->{target}/.luna-protect/guests/$id");
    my @results = map { $node->attempt('luna', 'protect', $dir, $_) } qw(--forget --remove);
    # The test may have been interrupted before it excluded the directory.
    return map { $_->{error} } grep { $_->{error} && $_->{all} !~ m/has no policy or exclusion/ } @results;
}

1;
