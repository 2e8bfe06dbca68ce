#!/usr/bin/perl

# The self-test asks first, cleans up after Ctrl-C, and destroys only its own guests.

use strict;
use warnings;

use lib 't/lib';
use Test::More;
use Trial;

sub left_by_a_test {
    my ($id, %more) = @_;

    my $config = { tags => 'luna-selftest;prod', description => "Temporary guest $id of luna-proxmox-selftest\n", lock => delete $more{lock} };
    return ($id => { config => $config, %more });
}

subtest 'it does not start' => sub {
    for my $case (
        { args => 'vms', input => "n\n", says => qr/no network and no HA.*Continue\? .*nothing was changed/s },
        { args => 'vms', says => qr/nothing was changed/ },
        { args => 'vms local --yes', says => qr/^Usage/ },
        { args => 'vms --yes --force', says => qr/^Usage/m },
        { args => 'vm --yes', says => qr/cannot read the storage 'vm'/ },
        { args => 'local --yes', says => qr/has the type 'dir'/ },
        { args => 'vms --yes --other pve1', says => qr/cannot migrate to 'pve1'.*found: pve2/ },
    ) {
        my $trial = Trial->new()->run(%$case);
        is($trial->{status}, 2, "exit status of '$case->{args}'");
        like($trial->{err}, $case->{says}, 'message');
        is_deeply([grep { !m/ pvesh get / } split(/\n/, $trial->{commands} . $trial->{report})], [], 'it has only read');
    }
};

subtest 'Ctrl-C during a migration' => sub {
    my $trial = Trial->new(left_by_a_test(999000200))->run(args => 'vms --other pve2', input => "y\n", faults => 'ctrl-c', is_unmodified => 1);
    is($trial->{status}, 130, 'exit status');
    like($trial->{report}, qr/^ok 4 .*\nBail out! /m, 'the report says so');
    like($trial->{commands}, qr/^pve2 qm destroy /m, 'the migration has finished, and the VM was destroyed on its new node');
    is_deeply($trial->leftovers(), [999000200], 'only the guest of another run is left');
    is_deeply($trial->foreign_commands(), [], 'no other guest was touched');
};

subtest 'a command that hangs' => sub {
    local @INC = ('lib', @INC);
    require Luna::Selftest::Command;
    no warnings 'once';
    local $Luna::Selftest::Command::TIMEOUT_SECONDS = 1;
    is(Luna::Selftest::Command::attempt('it', 'sleep', 600)->{error}, "it did not finish within 1 s\n", 'is abandoned');
};

subtest '--clean' => sub {
    my @vm = left_by_a_test(900000007, node => 'pve2', is_running => 1, lock => 'backup', is_excluded => 1);
    my $trial = Trial->new(@vm, left_by_a_test(900000008, type => 'lxc'));
    $trial->run(args => 'vms --clean', input => "no\n");
    like($trial->{err}, qr/destroyed:\n  900000008 on pve1\n  900000007 on pve2\nContinue/, 'it lists the guests of tests, and asks');
    is_deeply($trial->leftovers(), [900000007, 900000008, 'exclusion of 900000007'], 'they stay without a confirmation');
    $trial->run(args => 'vms --clean --yes');
    is($trial->{status}, 0, 'exit status') or diag($trial->{err});
    is_deeply($trial->leftovers(), [], 'they are destroyed');
    is_deeply($trial->foreign_commands(), [], 'no other guest was touched');
};

subtest '--clean after a guest could not be destroyed' => sub {
    my $trial = Trial->new()->run(args => 'vms --yes --other pve2 --template local:vztmpl/alpine.tar.xz', faults => 'keeps-container');
    like($trial->{out}, qr/the storage is busy\n.* --clean$/m, 'the test advises it');
    $trial->run(args => 'vms --clean --yes');
    is($trial->{status}, 0, 'exit status') or diag($trial->{err});
    is_deeply($trial->leftovers(), [], 'no exclusion or job of the other guests is left');
};

subtest '--clean on a node without the mount' => sub {
    my $trial = Trial->new(left_by_a_test(900000007), left_by_a_test(900000008))->run(args => 'vms --clean --yes', faults => 'not-mounted');
    is($trial->{status}, 1, 'exit status');
    like($trial->{err}, qr/guest 900000007 .* 'luna protect/s, 'it says what is left to do');
    is_deeply($trial->leftovers(), [], 'all guests are destroyed');
};

subtest '--clean with an unfinished guest that has no tag' => sub {
    my $trial = Trial->new(900000009 => { config => { lock => 'clone' } })->run(args => 'vms --clean --yes');
    is($trial->{status}, 1, 'exit status');
    like($trial->{err}, qr/^error: guest 900000009 was left alone, because it is unfinished/m, 'it is named');
    is($trial->{out}, '', 'no success is reported');
    is_deeply($trial->leftovers(), [900000009], 'it is not destroyed');
    unlike($trial->{commands}, qr/ (?:qm|pct) /, 'or changed');
};

done_testing();
