package Trial;

# A new stand-in cluster in a temporary directory, and runs of the self-test on it.

use strict;
use warnings;

use Cwd qw(abs_path);
use File::Path qw(make_path);
use File::Temp ();
use POSIX ();
use Storable ();

my $SOURCE = abs_path(__FILE__ =~ s{[^/]*$}{../..}r);

# Guests that the self-test must leave alone: an ordinary one, one with its tag, and an administrator's clone of one of its guests.
my %FOREIGN = (
    100 => { name => 'web' },
    101 => { tags => 'luna-selftest', description => "Temporary guest 101 of luna-proxmox-selftest\n" },
    999000100 => { tags => 'luna-selftest', description => "Temporary guest 900000007 of luna-proxmox-selftest\n" },
    999000101 => { tags => 'luna-selftest-2', description => "Temporary guest 999000101 of luna-proxmox-selftest\n" },
);

sub read_file {
    my ($path) = @_;

    open(my $file, '<', $path) or return '';
    local $/ = undef;
    return scalar(readline($file));
}

# The arguments are further guests, by ID.
sub new {
    my ($class, %guests) = @_;

    my $dir = File::Temp->newdir();
    make_path(map { "$dir/$_" } qw(bin tmp vms/images local/images));
    # With ssh among them, no command can leave this host.
    symlink("$SOURCE/t/lib/command", "$dir/bin/$_") for qw(ssh qm pct pvesh pvesm vzdump pveversion luna findmnt losetup journalctl qemu-io);
    $guests{$_} = { config => $FOREIGN{$_}, is_running => 1 } for keys %FOREIGN;
    $guests{$_} = { id => $_, type => 'qemu', node => 'pve1', $guests{$_}->%* } for keys %guests;
    my %records = map { ("exclusion of $_" => 1) } grep { $guests{$_}->{is_excluded} } keys %guests;
    Storable::store({ guests => \%guests, records => \%records }, "$dir/state");
    return bless({ dir => $dir }, $class);
}

# Runs the self-test with 'args' and the 'faults' of the stand-in. 'input' is its standard input. With 'is_unmodified', it runs as
# installed, and starts a program for each command.
sub run {
    my ($self, %how) = @_;

    my $dir = $self->{dir};
    my $pid = open(my $input, '|-') // die "cannot fork: $!\n";
    if (!$pid) {
        POSIX::setsid();
        local @ENV{qw(STANDIN STANDIN_FAULTS TMPDIR)} = ("$dir", $how{faults} // '', "$dir/tmp");
        local @ENV{qw(PATH PERL5LIB)} = ("$dir/bin:$ENV{PATH}", "$SOURCE/lib:$SOURCE/t/lib");
        my @preloaded = ('-MPreloaded', '-MLuna::Selftest', '-e', '$Luna::Selftest::Command::SETTLE_SECONDS = 0; exit Luna::Selftest::main(@ARGV)', '--');
        my @program = $how{is_unmodified} ? "$SOURCE/luna-proxmox-selftest" : @preloaded;
        chdir($dir) && open(STDOUT, '>', 'out') && open(STDERR, '>', 'err') && exec($^X, @program, split(/ /, $how{args}));
        POSIX::_exit(127);
    }
    local $SIG{PIPE} = 'IGNORE';
    print {$input} $how{input} // '';
    close($input);
    $self->{status} = $? >> 8;
    $self->{$_} = read_file("$dir/$_") for qw(out err commands);
    $self->{report} = join('', map { read_file($_) } glob("$dir/luna-proxmox-selftest-*.txt"));
    return $self;
}

# The results as one letter for each step: '.' passed, 'F' failed, 's' skipped.
sub results {
    my ($self) = @_;

    return join('', map { m/^not ok/ ? 'F' : m/# SKIP/ ? 's' : '.' } $self->{out} =~ m/^((?:not )?ok .*)/mg);
}

# The guests other than the foreign ones, what Luna has recorded about guests, and all files on the storages and in the temporary directory.
sub leftovers {
    my ($self) = @_;

    my $state = Storable::retrieve("$self->{dir}/state");
    my @guests = grep { !$FOREIGN{$_} } sort keys $state->{guests}->%*;
    return [@guests, (sort keys $state->{records}->%*), glob("$self->{dir}/{vms,local}/images/*/* $self->{dir}/tmp/*")];
}

# The commands that name a foreign guest, other than reading its configuration.
sub foreign_commands {
    my ($self) = @_;

    my $ids = join('|', keys %FOREIGN);
    return [grep { m/^\S+ (?:qm|pct|vzdump|pvesh create) .*[ \/](?:$ids)\b/ || m/^\S+ vzdump (?:$ids)\b/ } split(/\n/, $self->{commands})];
}

1;
