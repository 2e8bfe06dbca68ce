package Luna::Selftest::Steps::Container;

# The step that takes a running container through a snapshot, a backup, a restore, a rollback and a resize.
#
# Its mark is a file that is never synced, so it reaches a snapshot only if Proxmox VE freezes the file system.

use strict;
use warnings;

use Luna::Selftest::Guest;

use constant MARK_FILE => '/luna-selftest';

sub write_mark {
    my ($container, $mark) = @_;

    return $container->run('exec', '--', 'sh', '-c', "echo $mark >" . MARK_FILE);
}

sub output_of {
    my ($container, @command) = @_;

    return $container->{node}->run('pct', 'exec', $container->{id}, '--', @command)->{out} =~ s/\s+\z//r;
}

sub verify_mark {
    my ($container, $mark, $when) = @_;

    my $found = output_of($container, 'cat', MARK_FILE);
    die "$when, the file in container $container->{id} contains '$found' instead of '$mark'\n" if $found ne $mark;
    return;
}

sub root_size_kib {
    my ($container) = @_;

    my ($size) = output_of($container, qw(df -P -k /)) =~ m/^\S+\s+(\d+)\s/m or die "df shows no size in container $container->{id}\n";
    return $size;
}

sub back_up_and_restore {
    my ($test, $container, $mark) = @_;

    my $backup = $container->back_up($test);
    # vzdump falls back to another mode with only a note
    my ($mode) = $backup->{log} =~ m/backup mode: (\w+)/;
    die "the backup used the mode '" . ($mode // 'unknown') . "' instead of 'snapshot'\n" if ($mode // '') ne 'snapshot';
    my $restored = Luna::Selftest::Guest->new($test, 'lxc');
    $restored->run('restore', $backup->{archive}, $restored->identity(), '--storage', $test->{storage});
    $restored->run('start');
    verify_mark($restored, $mark, 'after the restore');
    return $restored->run('stop');
}

sub life_cycle {
    my ($test) = @_;

    return 'SKIP needs --template VOLUME' if !$test->{template};
    return "SKIP the storage lacks the content type 'rootdir'" if !$test->{content}->{rootdir};
    my $container = Luna::Selftest::Guest->new($test, 'lxc');
    my $tag = Luna::Selftest::Guest::TAG;
    my @options = ('--hostname', $tag, '--tags', $tag, '--rootfs', "$test->{storage}:2", qw(--unprivileged 1 --memory 256));
    $container->run('create', $test->{template}, $container->identity(), @options);
    $container->run('start');
    write_mark($container, 'first');
    $container->run('snapshot', 'first');
    write_mark($container, 'second');
    back_up_and_restore($test, $container, 'second');

    # this stops the container
    $container->run('rollback', 'first');
    $container->assert_unlocked();
    $container->run('start');
    verify_mark($container, 'first', 'after the rollback');

    my $old_kib = root_size_kib($container);
    $container->run('resize', 'rootfs', '+1G');
    # 'pct resize' exits with 0 even if its task fails
    my $growth_mib = int((root_size_kib($container) - $old_kib) / 1024);
    die "the file system of container $container->{id} grew by $growth_mib MiB instead of about 1 GiB\n" if $growth_mib < 900;
    return verify_mark($container, 'first', 'after the resize');
}

1;
