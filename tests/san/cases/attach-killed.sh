#!/bin/bash
# The daemon of an attached disk is killed, in every other round with its guard, while snapshots and first writes make it build, replace and
# take back shortcuts.
#   SAN_rounds=30 san.sh run -n 2 -s 8G cases/attach-killed.sh
# shellcheck disable=SC1091,SC2016,SC2034,SC2317
. check
. disks
F=/mnt/h1/thin.raw G=/mnt/h2/thin.raw BLOCKS=2048
MOMENTS=("is built" "is in use" "is replaced" "is taken back")
# Writes the blocks after those of the guest, also after errors.
stubborn() {
    exec perl -MFcntl=O_WRONLY,O_DIRECT -e 'sysopen F, shift, O_WRONLY | O_DIRECT or die; $first = shift; $data = "OLD!" x 2048;
        $aligned = -unpack("Q", pack "p", $data) & 4095;
        for (;;) { sysseek F, ($first + $n++ % 4) * 4096, 0; syswrite F, $data, 4096, $aligned; select undef, undef, undef, 0.02 }' "$D" $BLOCKS
}
# kill_when MOMENT PID...: after a random time, waits up to 15 s for this moment of a shortcut. Prints it, and the inner devices.
kill_when() {
    perl -e '$moment = shift; select undef, undef, undef, 2 + rand 3;
        sub entries { opendir my $dir, shift; readdir $dir }
        sub job { open my $name, "<", "/sys/block/$_/dm/name"; <$name> =~ /^luna-.*\..*-(\w+)$/ ? $1 : () }
        for ($until = time + 15; !$came && time < $until; $had_none = !@packed) {
            select undef, undef, undef, 0.005;
            @maps = grep /^dm-/, entries "/sys/block";
            ($seen, @packed) = ("@maps", grep { (job())[0] eq "lun" } @maps) if $seen ne "@maps";
            $is_back = grep { !grep { /^(dm-|nvme)/ && (job())[0] ne "base" } entries "/sys/block/$_/slaves" } @packed;
            $came = $moment =~ /built/ ? $had_none && @packed : $moment =~ /replaced/ ? @packed > 1 : $moment =~ /back/ ? $is_back : @packed && !$is_back;
        }
        select undef, undef, undef, $moment =~ /use/ ? rand 0.2 : rand 0.01;
        @jobs = sort map job, entries "/sys/block"; kill 9, @ARGV; print $came ? "while a shortcut $moment" : "at any time", " (@jobs)"' "$@"
}
# Each snapshot is between two copies of the state. A shortcut is only replaced if none takes it back for some seconds.
snapshots() {
    local n host
    for ((n = 1; n < 2 || round % 4 != 2; n++)); do
        sleep "$((RANDOM % 3 + 1)).$((RANDOM % 10))"; [ ! -e /run/stop ] || return 0
        cp /run/state /run/s/$n.before
        host=h$((RANDOM % 2 + 1))
        luna snapshot "/mnt/$host/thin.raw" --name $n >/dev/null 2>&1 && touch /run/s/$n.made
        [ "$host" = h1 ] || [ ! -e /run/stop ] || touch /run/s/$n.after-kill
        cp /run/state /run/s/$n.after
    done
}
# If the kill overtakes a snapshot on h2, that is taken of the recovered image, which may lack writes that were not flushed.
are_whole() {
    local s check
    for s in /run/s/*.before; do
        s=${s%.before}
        check=check
        [ ! -e "$s.after-kill" ] || check=flushed
        [ ! -e "$s.made" ] && [ ! -e "$G@${s##*/}" ] || hammer "$check" "$G@${s##*/}" "$s.before" $BLOCKS "$s.after" || return
    done
}
has_new() { dd if="$1" bs=1M iflag=direct status=none | cmp - /run/new; }
lunas
hits=0
for ((round = 0; round < ${SAN_rounds:-4} && !failed; round++)); do
    rm -rf /run/s /run/state /run/stop; mkdir /run/s
    truncate -s 9M $F; D=$(luna attach --lock none --bypass-writes $F)
    uuid=$(dmsetup info -c --noheadings -o uuid "$D")
    hammer run "$D" /run/state $BLOCKS 8 1 >/dev/null && direct "$D" || failed=1
    cp /run/state /run/s/0.before; cp /run/state /run/s/0.after; touch /run/s/0.made; luna snapshot $F --name 0 >/dev/null
    daemon=$(pgrep -f 'mount --daemon /dev/san/h1 ') victims=("$daemon") who="the daemon"
    (((round + round / 4) % 2 == 0)) || victims=("$(pgrep -f "guard $daemon ")" "$daemon") who="the daemon and its guard"
    stubborn & old=$!
    hammer run "$D" /run/state $BLOCKS 8 600 4 >/run/guest & guest=$!
    snapshots & maker=$!
    moment=$(kill_when "${MOMENTS[round % 4]}" "${victims[@]}"); touch /run/stop
    echo "round $round: $who, $moment"; [[ $moment != while* ]] || hits=$((hits + 1))
    is "  the other host finds all that was flushed" "\[0\]" hammer flushed $G /run/state $BLOCKS
    wait $maker
    is "  the old guest has written" "^OLD!" dd if=$G bs=4096 skip=$BLOCKS count=1 iflag=direct status=none
    head -c 9M /dev/urandom >/run/new
    is "  the other host overwrites the disk" "\[0\]" dd if=/run/new of=$G bs=1M oflag=direct conv=notrunc,fsync status=none
    umount -l /mnt/h1
    # what a kill between the first two calls for a device leaves
    dmsetup create luna-empty --notable --uuid "${uuid%-*}-0"
    is "  the host mounts again" "\[0\]" timeout 60 luna mount /dev/san/h1 /mnt/h1 --name h1
    is "  the old guest gets errors, and has read nothing wrong" " 0 wrong, [1-9][0-9]* errors" soon grep errors /run/guest
    sleep 1; is "  it still writes" "\[0\]" kill $old
    wait $old $guest 2>/dev/null
    is "  and nothing of it arrives" "\[0\]" has_new $G
    is "  snapshots are whole: $(compgen -G "$G@*" | wc -l)" "\[0\]" are_whole
    is "  the disk is attached again" "$D.*\[0\]" soon luna attach --lock none --bypass-writes $F
    is "  becomes direct" "\[0\]" direct "$D"
    is "  and has the new data" "\[0\]" has_new "$D"
    is "  detach" "\[0\]" luna detach $F
    is "  leaves no device" "\[0\]" soon no_device
    rm $F "$F"@*
done
is "$hits of $round kills have met a shortcut" "\[0\]" test $((2 * hits)) -ge $round
finish
