# shellcheck shell=bash
mkdir "$A/dir"
setfacl -d -m u:1001:r "$A/dir"
python '
directory = os.open(first + "/dir", os.O_RDONLY)
def link(descriptor, name):
    os.link(f"/proc/self/fd/{descriptor}", name, dst_dir_fd=directory)

unnamed = os.open(first + "/dir", os.O_TMPFILE | os.O_RDWR, 0o640)
os.write(unnamed, b"x" * 100000)
print("links:", os.fstat(unnamed).st_nlink, "entries:", os.listdir(second + "/dir"))
attempt("first link", lambda: link(unnamed, "named"))
attempt("link to a taken name", lambda: link(unnamed, "named"))
os.write(unnamed, b"y")
os.close(unnamed)
print("links:", os.stat(second + "/dir/named").st_nlink, "bytes:", len(open(second + "/dir/named").read()))

unnamed = os.open(first + "/dir", os.O_TMPFILE | os.O_WRONLY)
attempt("first link to a taken name", lambda: link(unnamed, "named"))
attempt("another try", lambda: link(unnamed, "gone"))
os.unlink(second + "/dir/gone")
attempt("link after the deletion", lambda: link(unnamed, "back"))

exclusive = os.open(first + "/dir", os.O_TMPFILE | os.O_WRONLY | os.O_EXCL)
os.write(exclusive, b"z" * 100000)
attempt("link with O_EXCL", lambda: link(exclusive, "exclusive"))
'
show_acl dir/named
ls "$B/dir"
