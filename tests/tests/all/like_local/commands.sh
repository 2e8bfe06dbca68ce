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

mkdir archive
chattr +a archive
try "snapshot into an append-only directory" "$LUNA" snapshot vm.raw --dir archive
ls -A archive
try "import over a template" "$LUNA" import --force --format raw plain.raw vm.raw

install -m 660 plain.raw replaced.raw
mv replaced.raw shared
"$LUNA" import --force --format raw plain.raw shared/replaced.raw >/dev/null 2>&1
show_acl shared/replaced.raw

# A user who may only write to a file cannot give it the ACL of another one.
install -m 644 -o 1001 plain.raw own.raw
install -m 600 /dev/null foreign.raw
setfacl -m u:1002:rw own.raw
setfacl -m u:1001:rw foreign.raw
# shellcheck disable=SC2016 # The inner shell expands this.
as_user 1001 sh -c 'setfattr -n user.luna.make -v "clone $(getfattr --only-values -n user.luna.token own.raw)" foreign.raw'
cmp own.raw foreign.raw
show_acl foreign.raw

"$LUNA" tune "$A" undelete=1h >/dev/null
mkdir -m 750 private
truncate -s 16M private/deleted.raw
mv private shared
until "$LUNA" undelete "$A" --json | grep -q '"retention_seconds":3600'; do sleep 0.1; done
# shellcheck disable=SC2016 # The shell that Python starts expands this.
python '
path = os.open(second + "/shared/private/deleted.raw", os.O_PATH)
os.unlink(first + "/shared/private/deleted.raw")
attempt("open a retained image", lambda: os.open(f"/proc/self/fd/{path}", os.O_RDWR))

os.mkdir("limited")
unnamed = os.open("limited", os.O_TMPFILE | os.O_WRONLY)
os.system("$LUNA quota limited --size 1M >/dev/null")
attempt("link below a new quota", lambda: os.link(f"/proc/self/fd/{unnamed}", "named", dst_dir_fd=os.open("limited", os.O_RDONLY)))
'
rmdir shared/private
"$LUNA" undelete shared/private/deleted.raw >/dev/null
show_acl shared/private
