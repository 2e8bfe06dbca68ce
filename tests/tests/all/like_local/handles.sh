# shellcheck shell=bash
mkdir -p "$A/dir/sub"
echo content | tee "$A/dir/sub/file" >"$A/deleted"
# The second host has never looked these files up, so its kernel has none of them in its cache.
python '
import ctypes, struct
libc = ctypes.CDLL(None, use_errno=True)
mount = os.open(second, os.O_RDONLY)

def checked(result):
    if result < 0:
        raise OSError(ctypes.get_errno(), "")
    return result

def handle_of(path):
    handle = ctypes.create_string_buffer(struct.pack("Ii", 128, 0), 136)
    checked(libc.name_to_handle_at(-100, (first + path).encode(), handle, ctypes.byref(ctypes.c_int()), 0))
    return handle.raw

def open_handle(handle):
    return checked(libc.open_by_handle_at(mount, handle, os.O_RDONLY))

file, directory, deleted = map(handle_of, ["/dir/sub/file", "/dir/sub", "/deleted"])
os.rename(first + "/dir", first + "/renamed")
os.unlink(first + "/deleted")
print(os.read(open_handle(file), 100))
print(os.path.relpath(os.readlink(f"/proc/self/fd/{open_handle(directory)}"), second))
attempt("deleted", lambda: open_handle(deleted))

# A FUSE handle holds the two halves of the inode number, and the generation. These numbers are no inodes of files.
if first != second:
    inode = os.stat(first + "/renamed").st_ino
    for number in [2, *range(inode - 40, inode + 600, 7), 1 << 40]:
        try:
            open_handle(file[:8] + struct.pack("III", number >> 32, number & 0xFFFFFFFF, 0xFFFFFFFF))
            print(number, "was opened")
        except OSError as error:
            if os.strerror(error.errno) != "Stale file handle":
                print(number, error.errno)
'
[ "$A" = "$B" ] || "$LUNA" status "$B" | grep -i damage || true
