package Luna::Selftest::Steps::Setup;

# The steps that check the configuration of the nodes. They change nothing.

use strict;
use warnings;

use Luna::Selftest::Command;

# The checks of 'luna doctor' whose warnings fail the step. Its other warnings are only printed.
my @REQUIRED_CHECKS = qw(fstab boot-mount proxmox-plugin proxmox-storage proxmox-kernel);

# The state of the storage on a node, and the errors that Proxmox VE printed while loading the plugin.
sub storage_on {
    my ($test, $node) = @_;

    my @command = ('pvesh', 'get', "/nodes/$node->{name}/storage", '--storage', $test->{storage}, qw(--format 1 --output-format json));
    my $result = $node->attempt(@command);
    my @warnings = grep { m/LunaPlugin|unsupported type 'luna'/ } split(/\n/, $result->{all});
    my $state = eval { $node->decode($result)->[0] } or die join('', map { "$_\n" } @warnings) . ($@ || "the storage is not listed\n");
    # Each new API version brings this warning back, although Proxmox VE still supports the plugin.
    my $is_harmless = qr/older storage API/;
    $test->{report}->note("$node->{name}: $_") for grep { m/$is_harmless/ } @warnings;
    return ($state, grep { !m/$is_harmless/ } @warnings);
}

# Dies unless guests can use the storage on this node. Returns the ID of the volume.
sub volume_on {
    my ($test, $node) = @_;

    die "the storage is not active; 'pvesm status' on that node gives the reason\n" if !$node->{storage}->{active};
    my $mounts = $node->json(qw(findmnt --json --output TARGET --target), $test->{config}->{path})->{filesystems};
    $node->{mount_point} = $mounts->[-1]->{target};
    return $node->luna_status()->{volume}->{id} || die "'luna status' shows no volume on $node->{mount_point}\n";
}

sub doctor_problems {
    my ($test, $node) = @_;

    my @findings = $node->json('luna', 'doctor', '--json', $node->{mount_point})->@*;
    my %is_required = map { $_ => 1 } @REQUIRED_CHECKS;
    my %has_run = map { $_->{check} => 1 } @findings;
    my @problems;
    push @problems, 'luna is older than this test; install the same release of luna and luna-proxmox' if grep { !$has_run{$_} } @REQUIRED_CHECKS;
    for my $finding (grep { $_->{state} ne 'ok' } @findings) {
        my $text = "$finding->{check}: $finding->{subject}: $finding->{found}. Action: $finding->{do}";
        if ($finding->{state} eq 'bad' || $is_required{ $finding->{check} }) {
            push @problems, $text;
        } else {
            $test->{report}->note("$node->{name}: $text");
        }
    }
    return @problems;
}

# Provides 'images_dir' if the later steps can run, which they can after most problems.
sub nodes {
    my ($test) = @_;

    my %is_user = map { $_->{name} => 1 } $test->{users}->@*;
    my %volume_of;
    my @problems;
    for my $node ($test->{nodes}->@*) {
        if (!$node->{online}) {
            $test->{report}->note("$node->{name} is offline, and was not checked");
            next;
        }
        my @found;
        # Even a node without the storage needs the plugin, or it would drop the storage from storage.cfg.
        my $is_checked = eval {
            ($node->{storage}, @found) = storage_on($test, $node);
            if ($is_user{ $node->{name} }) {
                $volume_of{ $node->{name} } = volume_on($test, $node);
                push @found, doctor_problems($test, $node);
            }
            1;
        };
        die $@ if !$is_checked && $@ eq Luna::Selftest::Command::INTERRUPTION;
        push @found, $@ =~ s/\n\z//r if !$is_checked;
        push @problems, map { "$node->{name}: $_\n" } @found;
    }

    my $volume = $volume_of{ $test->{here}->{name} };
    for my $name (grep { $volume && $volume_of{$_} ne $volume } sort keys %volume_of) {
        push @problems, "$name: the storage is on the volume " . delete($volume_of{$name}) . ", but on $test->{here}->{name} it is on $volume\n";
    }
    $test->{mounted} = [grep { $volume_of{ $_->{name} } } $test->{users}->@*];
    if ($volume && (!$test->{other} || $volume_of{ $test->{other}->{name} })) {
        $test->{free_bytes} = $test->{here}->luna_status()->{space}->{free_bytes};
        $test->{images_dir} = $test->{here}->images_dir($test->{storage});
    }
    die join('', @problems) if @problems;
    return;
}

# The web interface preselects qcow2 wherever it is offered, and qcow2 disks get none of Luna's snapshots and clones.
sub formats {
    my ($test) = @_;

    return "SKIP the storage is set to the format $test->{config}->{format}" if ($test->{config}->{format} // 'raw') ne 'raw';
    for my $node ($test->{mounted}->@*) {
        my $state = $node->{storage};
        # 'formats' replaces 'format' during Proxmox VE 9
        my @offered = $state->{formats} ? $state->{formats}->{supported}->@* : grep { $state->{format}->[0]->{$_} } sort keys $state->{format}->[0]->%*;
        die "$node->{name} offers the formats '@offered' for new disks instead of only raw; upgrade luna-proxmox there\n" if "@offered" ne 'raw';
    }
    return;
}

1;
