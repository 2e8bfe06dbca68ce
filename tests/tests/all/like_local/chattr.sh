# shellcheck shell=bash
for flag in i a; do
    mkdir -p "$A/$flag/dir/sub"
    cd "$B/$flag" || exit
    head -c 20000 /dev/zero | tee file other dir/entry >/dev/null
    setfattr -n user.old -v 1 file
    chattr "+$flag" "$A/$flag/file" "$A/$flag/dir"
    lsattr -d file dir | awk '{ gsub(/[^ia]/, "", $1); print }'
    try "+$flag read" cmp file other
    try "+$flag overwrite" dd if=other of=file conv=notrunc status=none
    try "+$flag append" dd if=other of=file conv=notrunc oflag=append status=none
    try "+$flag truncate by name" python 'os.truncate("file", 0)'
    try "+$flag open for reading with O_TRUNC" python 'os.open("file", os.O_RDONLY | os.O_TRUNC)'
    try "+$flag delete" rm -f file
    try "+$flag rename" mv file moved
    try "+$flag replace" mv -f other file
    try "+$flag link" ln file link
    try "+$flag chmod" chmod 600 file
    try "+$flag chown" chown 1 file
    try "+$flag set the time" touch -d @5 file
    try "+$flag touch" touch file
    try "+$flag set an attribute" setfattr -n user.new -v 1 file
    try "+$flag remove an attribute" setfattr -x user.old file
    try "+$flag set an ACL" setfacl -m u:7:r file
    try "+$flag create an entry" touch dir/new
    try "+$flag delete an entry" rm dir/entry
    try "+$flag delete a subdirectory" rmdir dir/sub
    try "+$flag move an entry out" mv dir/entry out
    try "+$flag replace an entry" mv other dir/entry
    try "+$flag move an entry in" mv other dir/other
    try "+$flag change an entry" truncate -s 1 dir/entry
    try "+$flag rename the directory" mv dir moved
    stat -c '%n %s %a %h' file dir/entry
    chattr "-$flag" "$A/$flag/file" "$A/$flag/dir"
    try "-$flag delete" rm -r file dir
done

cd "$B" || exit
install -m 644 -o 1001 /dev/null owned
try "the owner sets a flag" as_user 1001 chattr +i owned

head -c 8192 /dev/zero >log
chattr +a "$A/log"
try "punch a hole" python '
import ctypes
libc = ctypes.CDLL(None, use_errno=True)
if libc.fallocate(os.open("log", os.O_WRONLY | os.O_APPEND), 3, ctypes.c_long(0), ctypes.c_long(4096)):
    raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))'
try "overwrite after clearing O_APPEND" python '
import fcntl
log = os.open("log", os.O_WRONLY | os.O_APPEND)
fcntl.fcntl(log, fcntl.F_SETFL, 0)
os.write(log, b"forged")'
chattr -a log
