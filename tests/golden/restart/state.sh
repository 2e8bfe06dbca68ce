#!/bin/bash
# Runs in the iSCSI guest for make.sh, and leaves a saved state with every optional part in /out/state.json.
# shellcheck disable=SC1091,SC2154
. check
lunas -o lun=/dev/san/h1
truncate -s 8M /mnt/h1/attached.raw
is "an attached image" "\[0\]" luna attach --lock exclusive --holder web --bypass-writes /mnt/h1/attached.raw
(exec 3>>/mnt/h1/locked 4<>/mnt/h1/unlinked; flock 3; echo text >&3; rm /mnt/h1/unlinked; exec sleep 600) &
# The periodic check of the paths must have run.
sleep 7

# Only rare faults fill these parts. So the first successor is given them, and saves them itself in the second restart.
cat >/run/rare.sed <<'END'
s|"past":\[\]|"past":[77]|
s|"unlinked":\[\]|"unlinked":[9998]|
s|"separate_with_key":null|"separate_with_key":"/dev/sdx"|
s|"removed_separate":null|"removed_separate":"/dev/sdy"|
s|"count":0,"lost":{}|"count":2,"lost":{"9999":{"generation":5,"last":2,"reported":1,"no_space":true}}|
END
cat >/run/successor <<END
#!/bin/sh
if [ "\$1" != restart-check ]; then
    state=\$(find /proc/\$PPID/fd -lname '*luna-state*')
    cat "\$state" >/out/state.json
    sed -f /run/rare.sed /out/state.json >"\$state"
fi
exec '$SAN_luna' "\$@"
END
chmod +x /run/successor
for round in first second; do
    is "the $round restart" "\[0\]" luna restart /mnt/h1 --program /run/successor
done
exit "$failed"
