# shellcheck shell=bash
cd "$B" || exit
echo secret >"$A/file"
chmod 600 "$A/file"
try "stranger reads" as_user 1001 cat file
setfacl -m u:1001:rw,g:1002:r "$A/file"
try "named user reads" as_user 1001 cat file
try "named group reads" as_user 1002 cat file
try "named group writes" as_user 1002 truncate -s 1 file
chmod 640 "$A/file"
show_acl file
try "the mask limits the named user" as_user 1001 truncate -s 1 file
cp -a "$A/file" "$A/copy"
setfacl -x u:1001 "$A/file"
try "removed user reads" as_user 1001 cat file
setfacl -b "$A/file"
show_acl file copy
getfattr -m '^system' file copy

# A default ACL replaces the umask, and applies to everything but symbolic links.
mkdir "$A/team"
setfacl -d -m u:1001:rwx,o::- "$A/team"
(
    umask 077
    cd "$A/team" || exit
    touch file
    mkdir -p sub/deeper
    mkfifo fifo
    ln -s file link
)
show_acl team team/file team/sub/deeper team/fifo
try "inherited entry" as_user 1001 truncate -s 1 team/file
setfacl -k "$A/team"
touch "$A/team/later"
stat -c '%n %a' file copy team/*

# A user outside of the file's group loses the set-group-ID bit.
for group in 1001 1002 1003; do
    install -m 2755 -o 1001 -g "$group" /dev/null "setgid-$group"
    setpriv --reuid 1001 --regid 1001 --groups 1003 setfacl -m u:7:r "setgid-$group"
    stat -c '%n %a' "setgid-$group"
done
