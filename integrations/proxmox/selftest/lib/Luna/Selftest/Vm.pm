package Luna::Selftest::Vm;

# A VM of the test, and the marks on its two disks.
#
# The VM has no operating system. Marks are written through the monitor of its QEMU, so they take the same path as the writes of a guest.
# The monitor's qemu-io command reports neither errors nor data, so the marks are read back through a read-only NBD export of that QEMU.
#
# 'disks' is what the disks must contain: their 'size', and the number of the last mark written to each block in 'marks'. Each mark
# overwrites one block of the previous mark and allocates a new one. Blocks that later marks would use must read as zeros.

use strict;
use warnings;

use parent 'Luna::Selftest::Guest';

use constant { MIB => 1 << 20, BLOCK_BYTES => 64 << 10, MAX_MARKS => 10 };
use constant { DISK_BYTES => 128 * MIB, GROWTH_BYTES => 64 * MIB };

# One round of reads is more than the 128 after which FUSE bypass starts.
use constant { READS_PER_ROUND => 160, READ_BYTES => 4096 };

# The plugin gives QEMU a block device for the first drive, and the file for the second.
use constant DRIVES => qw(scsi0 scsi1);
my %DRIVE_OPTIONS = (scsi0 => 'werror=stop', scsi1 => 'discard=on');

# Where QEMU creates the socket of its NBD export. Tests replace it.
our $SOCKET_DIR = '/run';

sub create {
    my ($class, $test, @options) = @_;

    my $self = $class->new($test, 'qemu');
    my $gib = DISK_BYTES / (1 << 30);
    push @options, map { ("--$_", "$test->{storage}:$gib,format=raw,$DRIVE_OPTIONS{$_}") } DRIVES;
    # a node that is itself a VM may lack hardware virtualization
    push @options, '--kvm', 0 if !-e '/dev/kvm';
    my $tag = Luna::Selftest::Guest::TAG;
    $self->run('create', $self->identity(), '--name', $tag, '--tags', $tag, qw(--memory 128 --scsihw virtio-scsi-single), @options);
    $self->{disks} = { size => DISK_BYTES, marks => {} };
    return $self;
}

# A VM that the caller is about to create as a copy of these disks.
sub copy_of {
    my ($class, $test, $disks) = @_;

    my $self = $class->new($test, 'qemu');
    $self->{disks} = $disks;
    return $self;
}

# Runs a monitor command, and returns its output.
sub monitor {
    my ($self, $command) = @_;

    return $self->{node}->json('pvesh', 'create', $self->api_path() . '/monitor', '--command', $command, '--output-format', 'json');
}

# Runs a monitor command that prints only errors.
sub monitor_quietly {
    my ($self, $command) = @_;

    my $output = $self->monitor($command) =~ s/\s+\z//r;
    die "the monitor command '$command' failed in VM $self->{id}: $output\n" if $output ne '';
    return;
}

# The byte that fills a mark. It differs between the drives, so that swapped disks are noticed.
sub pattern {
    my ($drive, $mark) = @_;

    return $mark ? ($drive eq 'scsi0' ? 0xa0 : 0xb0) + $mark : 0;
}

# Writes the next mark to both disks, after the previous mark or at an offset, and reads it back.
sub write_mark {
    my ($self, $offset) = @_;

    my $mark = ++$self->{last_mark};
    $offset //= MIB + ($mark - 1) * BLOCK_BYTES;
    $self->monitor_quietly(sprintf('qemu-io -d %s "write -P %d %d %d"', $_, pattern($_, $mark), $offset, 2 * BLOCK_BYTES)) for DRIVES;
    # a new hash, because snapshots and clones keep the old one
    my %marks = ($self->{disks}->{marks}->%*, map { $_ => $mark } $offset, $offset + BLOCK_BYTES);
    $self->{disks} = { $self->{disks}->%*, marks => \%marks };
    return $self->verify_running("after writing mark $mark");
}

sub grow {
    my ($self) = @_;

    $self->run('disk resize', $_, '+' . GROWTH_BYTES / MIB . 'M') for DRIVES;
    $self->{disks} = { $self->{disks}->%*, size => $self->{disks}->{size} + GROWTH_BYTES };
    return;
}

# Returns what is wrong with the size or the content of an image, which is a path or an NBD URL.
sub differences {
    my ($self, $drive, $image, $disks) = @_;

    my %marks = ((map { MIB + $_ * BLOCK_BYTES() => 0 } 0 .. MAX_MARKS), $disks->{marks}->%*);
    my @reads = map { sprintf('read -q -P %d %d %d', pattern($drive, $marks{$_}), $_, BLOCK_BYTES) } sort { $a <=> $b } keys %marks;
    my $result = $self->{node}->attempt(qw(qemu-io -r -U -f raw -t none), (map { ('-c', $_) } 'length', @reads), $image);
    my ($size) = $result->{out} =~ m/^([\d.]+ \w+)$/m or return "cannot be read: " . ($result->{all} =~ s/\s+\z//r || $result->{error});
    my $expected_size = $disks->{size} / MIB . ' MiB';
    return "has $size instead of $expected_size" if $size ne $expected_size;
    my @wrong = $result->{out} =~ m/^Pattern verification failed at offset (\d+)/mg;
    return map { $marks{$_} ? "lacks mark $marks{$_} at offset $_" : "has data at offset $_, where zeros belong" } @wrong if @wrong;
    return $result->{error} ? "cannot be read: " . $result->{all} =~ s/\s+\z//r : ();
}

sub verify_images {
    my ($self, $when, $disks, %image_of) = @_;

    my @problems;
    for my $drive (DRIVES) {
        push @problems, map { "$when, $drive of VM $self->{id} $_\n" } $self->differences($drive, $image_of{$drive}, $disks);
    }
    die join('', @problems) if @problems;
    return;
}

# Calls a function with the NBD URL of each drive of the running QEMU.
sub with_export {
    my ($self, $use) = @_;

    my $socket = "$SOCKET_DIR/luna-selftest-$self->{id}.sock";
    $self->monitor_quietly("nbd_server_start unix:$socket");
    $self->monitor_quietly("nbd_server_add drive-$_") for DRIVES;
    $use->({ map { $_ => "nbd+unix:///drive-$_?socket=$socket" } DRIVES });
    return $self->monitor_quietly('nbd_server_stop');
}

# Checks the disks as the running QEMU sees them.
sub verify_running {
    my ($self, $when) = @_;

    return $self->with_export(sub { $self->verify_images($when, $self->{disks}, $_[0]->%*) });
}

# Reads the start of the first mark many times from an image, which is a path or an NBD URL.
sub read_repeatedly {
    my ($self, $image) = @_;

    my @reads = ('-c', sprintf('read -q %d %d', MIB, READ_BYTES)) x READS_PER_ROUND;
    my $result = $self->{node}->attempt(qw(qemu-io -r -U -f raw -t none), @reads, $image);
    return if !$result->{error};
    # the error itself begins with the very long command line
    my ($reason) = $result->{all} =~ m/(\S.*)/;
    die "cannot read $image on $self->{node}->{name}: " . ($reason // 'qemu-io failed or timed out without a message') . "\n";
}

# The files of the drives, as a hash.
sub paths {
    my ($self) = @_;

    my %path_of;
    @path_of{ (DRIVES) } = map { $self->{node}->run('pvesm', 'path', $_)->{out} =~ s/\n\z//r } $self->volumes(DRIVES);
    return %path_of;
}

# Checks the files of a stopped VM, and that they are still thin.
sub verify_files {
    my ($self, $when) = @_;

    my %path_of = $self->paths();
    $self->verify_images($when, $self->{disks}, %path_of);
    return $self->assert_thin($when, @path_of{ (DRIVES) });
}

sub assert_thin {
    my ($self, $when, @paths) = @_;

    for my $line (split(/\n/, $self->{node}->run('stat', '--format', '%b %B %n', @paths)->{out})) {
        my ($blocks, $block_bytes, $path) = split(/ /, $line, 3);
        my $used_mib = int($blocks * $block_bytes / MIB);
        die "$when, $path uses $used_mib MiB for less than 1 MiB of data\n" if $used_mib > DISK_BYTES / MIB / 4;
    }
    return;
}

# Takes a snapshot, and remembers what it must contain.
sub snapshot {
    my ($self, $name, @options) = @_;

    $self->run('snapshot', $name, @options);
    $self->{snapshots}->{$name} = $self->{disks};
    return;
}

sub verify_snapshot {
    my ($self, $name) = @_;

    my %path_of = $self->paths();
    return $self->verify_images("in the snapshot '$name'", $self->{snapshots}->{$name}, map { $_ => "$path_of{$_}\@$name" } DRIVES);
}

sub roll_back {
    my ($self, $name) = @_;

    $self->run('rollback', $name);
    $self->{disks} = $self->{snapshots}->{$name};
    return $self->assert_unlocked();
}

# Returns the log of the task.
sub migrate {
    my ($self, $target, @options) = @_;

    my $log = $self->run('migrate', $target->{name}, @options);
    $self->{node} = $target;
    return $log;
}

1;
