#!/usr/bin/perl

# The hook for libvirt, with a stand-in for luna. tests/san/cases/attach-libvirt.sh runs it with the real luna and libvirt.

use strict;
use warnings;

use File::Basename qw(basename dirname);
use File::Path qw(make_path remove_tree);
use File::Temp qw(tempdir);
use FindBin qw($Bin);
use Test::More;

my $dir = tempdir(CLEANUP => 1);
my ($links, $web, $data) = ("$dir/links", "$dir/vms/web.raw", "$dir/vms/data.raw");
local $ENV{PATH} = "$Bin/lib:/usr/bin:/bin";
local $ENV{LC_ALL} = 'C.UTF-8';
local @ENV{qw(LUNA_LINK_DIR LUNA_RECORD_DIR LUNA_DEVICES)} = ($links, "$dir/records", "$dir/devices");
local $ENV{LUNA_DEFINITION_DIR} = "$dir/definitions";
my $pauses = "type='raw' cache='none' error_policy='stop'";
my ($message, $output);

sub put {
    my ($path, $text) = @_;

    make_path(dirname($path));
    open(my $file, '>', $path) or die "cannot write '$path' - $!\n";
    print {$file} $text // '';
    close($file) or die "cannot write '$path' - $!\n";
    return;
}

sub content {
    my ($path) = @_;

    open(my $file, '<', $path) or die "cannot read '$path' - $!\n";
    my $text = join('', <$file>);
    close($file);
    return $text;
}

sub end_locks {
    hook(basename($_, '.lock'), 'release') for glob("$dir/records/*.lock");
    return;
}

sub start_again {
    end_locks();
    remove_tree(map { "$dir/$_" } qw(links records devices definitions vms bin));
    make_path("$dir/devices");
    put($_) for $web, $data;
    return;
}

# A disk as libvirt writes it.
sub disk {
    my ($file, %with) = @_;

    my %entities = ('&' => 'amp', '<' => 'lt', '>' => 'gt', q(') => 'apos', '"' => 'quot');
    my $path = "$links$file" =~ s/([&<>'"])/&$entities{$1};/gr;
    %with = (disk => "type='block' device='disk'", driver => "type='raw' cache='none'", source => "<source dev='$path'/>", %with);
    return "    <disk $with{disk}>\n      <driver name='qemu' $with{driver}/>\n      $with{source}\n      <target dev='vda'/>\n    </disk>\n";
}

sub with_element {
    my ($disk, $element) = @_;

    return $disk =~ s!    </disk>!      <$element/>\n    </disk>!r;
}

sub domain_xml {
    my ($metadata, @disks) = @_;

    return join('', "<domain type='kvm'>\n  <name>vm</name>\n", $metadata, "  <devices>\n", @disks, "  </devices>\n</domain>\n");
}

sub hook {
    my ($domain, $operation, @disks) = @_;

    # other programs may keep any XML in the metadata
    return hook_with_xml($domain, $operation, domain_xml("  <metadata>\n" . disk('/only/metadata') . "  </metadata>\n", @disks));
}

# Runs the hook, and returns whether it has succeeded. Its errors are in $message, and the XML that it returns is in $output.
sub hook_with_xml {
    my ($domain, $operation, $xml) = @_;

    put("$dir/xml", $xml);
    open(my $errors, '-|', 'sh', '-c', 'cd "$0" && "$@" <xml 2>&1 >out', $dir, "$Bin/../hook", $domain, $operation, 'begin', '-')
        or die "cannot run the hook - $!\n";
    $message = join('', <$errors>);
    my $is_ok = close($errors);
    $output = content("$dir/out");
    fail('the hook has written to standard output') if $output ne '' && $operation ne 'migrate';
    return $is_ok;
}

# Whether a start of vm2 with this XML is refused because of a lock.
sub is_refused {
    my ($xml) = @_;

    my $is_refused = !hook_with_xml('vm2', 'prepare', $xml // domain_xml('', disk($web, driver => $pauses))) && $message =~ m/is in use/;
    return hook('vm2', 'release') && $is_refused;
}

# The XML that libvirt passes to 'prepare' when vm2 migrates to this host.
sub announce {
    my ($xml) = @_;

    hook_with_xml('vm2', 'migrate', $xml // domain_xml('', disk($web, driver => $pauses))) or fail("migrate: $message");
    return $output;
}

# The options with which the file was last attached.
sub options_of {
    my ($file) = @_;

    return content("$dir/devices/" . basename(device_of($file))) =~ s/\n//r;
}

sub devices {
    return scalar(grep { !m/\.open$/ } glob("$dir/devices/luna-*"));
}

sub device_of {
    my ($file) = @_;

    return '/dev/mapper/luna-317be42e-' . (stat($file))[1];
}

sub nothing_is_left {
    return is_deeply([glob("$dir/devices/luna-* $links/* $dir/records/*")], [], 'nothing is left');
}

subtest 'start and stop' => sub {
    start_again();
    my @disks = (disk($web), disk($data, driver => "type='raw' cache='directsync' io='native'"));
    ok(hook('vm 1', $_, @disks) && !devices(), "$_ makes no device") for qw(migrate restore reconnect);
    ok(hook('vm 1', 'prepare', @disks), "prepare $_") for 1, 2;
    is(readlink("$links$_"), device_of($_), 'the link') for $web, $data;
    ok(hook('vm 1', $_, @disks) && devices() == 2, "$_ does nothing") for qw(start started stopped);
    ok(hook('vm 1', 'release'), 'release, also of disks that were unplugged');
    nothing_is_left();
};

subtest 'other domains need no program' => sub {
    start_again();
    put("$dir/bin/$_", "#!/bin/sh\necho $_ >&2\n") for qw(luna flock mkdir cat find);
    chmod(0755, glob("$dir/bin/*"));
    local $ENV{PATH} = "$dir/bin:$ENV{PATH}";
    my @disks = (disk('', source => "<source file='$web'/>", driver => "type='qcow2'"), disk('/logical-volume', driver => "type='raw'"));
    ok(hook('vm1', $_, @disks) && $message eq '', $_) for qw(prepare release);
};

subtest 'paths are text' => sub {
    start_again();
    for my $name ('a  b ', q(it's "x"), '<a>&b', '&amp;lt;', '$(touch made) `touch made`', '*', 'a\\nb', '-n', '..a', "\xc3\xa4\xff") {
        my $file = "$dir/vms/$name/$name";
        put($file);
        ok(hook('vm1', 'prepare', disk($file)), 'prepare') or diag($message);
        is(readlink("$links$file"), device_of($file), 'the link');
        ok(hook('vm1', 'release'), 'release');
    }
    ok(!-e "$dir/made", 'no command has run');
    nothing_is_left();
};

subtest 'refused before anything is attached' => sub {
    start_again();
    for (
        (map { [qr/write cache='none'/, $web, driver => "type='raw' cache='$_'"] } qw(default writeback writethrough unsafe)),
        [qr/write cache='none'/, $web, driver => "type='raw'"],
        [qr/must be raw/, $web, driver => "type='qcow2' cache='none'"],
        [qr/write device='disk'/, $web, disk => "type='block' device='lun'"],
        [qr/type='block'/, $web, disk => "type='file' device='disk'", source => "<source file='$links$web'/>"],
        [qr/line break/, "$dir/vms/a\nb"],
        (map { [qr/without '\.'/, $_] } "/..$web", "$dir/vms/../vms/web.raw", "$dir/vms/..", "/.$web", "/$web", "$web/"),
    ) {
        my ($reason, @disk) = @$_;
        ok(!hook('vm1', 'prepare', disk($data), disk(@disk)), 'refused');
        like($message, qr/^luna: [^\n]*$reason[^\n]*\n\z/, 'with one line');
    }
    nothing_is_left();
};

subtest 'a disk that cannot be attached' => sub {
    start_again();
    ok(!hook('vm1', 'prepare', disk($web), disk("$dir/vms/missing.raw")), 'the domain does not start');
    like($message, qr/missing\.raw; is its volume mounted/, 'the message');
    ok(hook('vm1', 'release'), 'release');
    put("$dir/bin/luna", qq(#!/bin/sh\n[ "\$4" != '$data' ] && exec '$Bin/lib/luna' "\$@"\n));
    chmod(0755, "$dir/bin/luna");
    local $ENV{PATH} = "$dir/bin:$ENV{PATH}";
    ok(!hook('vm1', 'prepare', disk($web), disk($data)) && devices() == 1, 'luna refuses the second disk');
    ok(hook('vm1', 'release'), 'release');
    nothing_is_left();
};

subtest 'a file that was renamed meanwhile' => sub {
    start_again();
    hook('vm1', 'prepare', disk($web));
    rename($web, "$web.old") or die "cannot rename - $!\n";
    ok(hook('vm1', 'release'), 'release');
    nothing_is_left();
};

subtest 'a backing file' => sub {
    start_again();
    my $chain = "<source file='/top.qcow2'/>\n      <backingStore type='block'>\n        <source dev='$links$web'/>\n      </backingStore>";
    my %overlay = (disk => "type='file'", driver => "type='qcow2' cache='none' error_policy='stop'");
    ok(hook('vm1', 'prepare', disk('', %overlay, source => $chain)), 'prepare');
    is(readlink("$links$web"), device_of($web), 'the link');
    is(options_of($web), '--lock read', 'it is only read');
    hook('writer', 'prepare', disk($data));
    ok(!hook('reader', 'prepare', disk('', %overlay, source => $chain =~ s/\Q$web/$data/r)), 'it is refused while a VM writes to it');
    hook($_, 'release') for 'reader', 'writer';
    my $store = "<source file='/top.qcow2'>\n        <dataStore type='block'>\n          <source dev='$links$data'/>\n        </dataStore>\n      </source>";
    hook('vm2', 'prepare', disk('', %overlay, source => $store));
    is(options_of($data), '--lock exclusive --bypass-writes', 'unlike the data file of a qcow2 image');
};

subtest 'writes bypass the file system only if the disk accepts that' => sub {
    start_again();
    for (
        ['--lock exclusive', disk($web)],
        ['--lock exclusive', disk($web, driver => "type='raw' cache='none' rerror_policy='stop'")],
        ['--lock exclusive', disk($web, driver => "type='raw' cache='none' error_policy='enospace'")],
        ['--lock exclusive', disk($web, driver => "$pauses discard='unmap'")],
        ['--lock exclusive --bypass-writes', disk($web, driver => $pauses)],
        ['--lock exclusive --bypass-writes', disk($web, driver => "$pauses discard='ignore'")],
        ['--lock shared --bypass-writes', with_element(disk($web, driver => $pauses), 'shareable')],
        ['--lock read', with_element(disk($web, driver => $pauses), 'readonly')],
    ) {
        my ($options, $disk) = @$_;
        hook('vm1', 'prepare', with_element(disk('', source => "<source file='/cd.iso'/>"), 'readonly'), $disk, disk($data));
        is(options_of($web) . ', ' . options_of($data), "$options, --lock exclusive", $options);
    }
    hook('vm1', 'prepare', with_element(disk($web, driver => $pauses), 'shareable'));
    ok(!hook('vm2', 'prepare', with_element(disk($web), 'shareable')), 'another domain does not get that device');
    like($message, qr/already attached with --bypass-writes/, 'the message of luna');
    ok(hook('vm2', 'release') && devices() == 1, 'and leaves it alone');
};

subtest 'a disk of several domains' => sub {
    start_again();
    my $alias = "$dir/vms/alias.raw";
    symlink($web, $alias) or die "cannot create a link - $!\n";
    my @shared = map { with_element(disk($_), 'shareable') } $web, $alias;
    hook($_, 'prepare', $shared[0]) for '.vm1', 'vm2';
    hook('vm3', 'prepare', $shared[1]);
    hook('vm2', 'release');
    ok(-l "$links$web" && devices(), 'device and link stay for the second domain');
    hook('.vm1', 'release');
    ok(!-l "$links$web" && -l "$links$alias" && devices(), 'the device stays for a domain that has another path');
    hook('vm3', 'release');
    nothing_is_left();
};

subtest 'a second start' => sub {
    start_again();
    ok(hook('vm1', 'prepare', disk($web)), 'the first one');
    ok(!hook('vm2', 'prepare', disk($data), disk($web)), 'is refused');
    like($message, qr/web\.raw: the image is in use/, 'the message');
    ok(hook('vm2', 'release') && devices() == 1, 'and leaves the first one alone');
    ok(hook('vm1', 'reconnect', disk($web)) && is_refused(), 'also after a restart of libvirt');
    is_deeply([glob("$dir/records/*.lock")], [], 'no process holds the lock');
    ok(hook_with_xml('vm2', 'prepare', announce()), 'a migration shares the disk');
    hook('vm1', 'release');
    ok(!hook('vm1', 'prepare', disk($web)) && hook('vm1', 'release'), 'and keeps it locked');
    hook('vm2', 'release');
    ok(hook('vm1', 'prepare', disk($web), disk($data)) && hook('vm1', 'release'), 'until it ends');
    nothing_is_left();
};

subtest 'only the migration itself counts as incoming' => sub {
    start_again();
    hook('vm1', 'prepare', disk($web));
    announce();
    ok(is_refused(), 'not a start after a migration that failed early');
    put("$dir/definitions/vm2.xml", announce());
    ok(is_refused($output), 'not a start after an offline migration');
    my $marked = announce();
    utime(0, 0, "$dir/records/vm2.incoming");
    ok(is_refused($marked), 'not a copy of its definition');
    $marked = announce();
    ok(hook_with_xml('vm2', 'prepare', $marked), 'a migration, although the definition has an older mark');
    ok(is_refused($marked), 'not a saved state of the migrated domain');
    announce();
    ok(is_refused($marked), 'not even while another migration is announced');
    for my $metadata ('', "  <metadata/>\n", "  <metadata xmlns:a='urn:a'>\n    <a:b>&amp;</a:b>\n  </metadata>\n") {
        my $xml = domain_xml($metadata, disk($web));
        my $twice = announce(announce($xml));
        is(scalar(() = $twice =~ m/<metadata|<luna:incoming/g), 2, 'one metadata element with one mark');
        my ($before, $after) = map { s!<luna:incoming[^>]*>|</?metadata[^>]*>|\s!!gr } $xml, $twice;
        is($after, $before, 'and no other change');
    }
};

subtest 'a device that is open, and one that is gone' => sub {
    start_again();
    hook('vm1', 'prepare', disk($web), disk($data));
    put("$dir/devices/" . basename(device_of($web)) . '.open');
    unlink("$dir/devices/" . basename(device_of($data)));
    ok(!hook('vm1', 'release'), 'release fails');
    like($message, qr/^[^\n]*has \S+ open\n\z/, 'the message of luna');
    ok(-l "$links$web" && !-l "$links$data", 'only the open device keeps its link');
    ok(!hook('vm1', 'prepare', disk($web)) && $message =~ m/is in use/, 'and its lock');
    hook('vm1', 'release');
    unlink("$dir/devices/" . basename(device_of($web)) . '.open');
    ok(hook('vm1', 'prepare', disk($web)) && hook('vm1', 'release'), 'the domain starts once the device is closed');
    nothing_is_left();
};

done_testing();
