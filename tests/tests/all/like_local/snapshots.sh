# shellcheck shell=bash
cd "$A" || exit
head -c 100000 /dev/urandom | tee vm.raw >plain.raw
chmod 600 vm.raw
chmod 640 plain.raw
setfacl -m u:1001:rw vm.raw
mkdir shared
setfacl -d -m u:1002:rwx shared
"$LUNA" snapshot vm.raw plain.raw --name 1 --dir shared >/dev/null
"$LUNA" clone vm.raw shared/clone.raw >/dev/null
show_acl shared/vm.raw@1 shared/clone.raw shared/plain.raw@1

chattr +i "$B/vm.raw" "$B/shared/vm.raw@1"
try "snapshot of a template" "$LUNA" snapshot vm.raw --name 2
"$LUNA" clone vm.raw linked.raw >/dev/null
try "write to its clone" truncate -s 1 linked.raw
try "delete its snapshot" rm vm.raw@2
try rollback "$LUNA" rollback vm.raw shared/vm.raw@1
try "delete a held snapshot" rm shared/vm.raw@1
