# shellcheck shell=bash
cd "$A" || exit
head -c 8192 /dev/urandom >data

# after WHAT SIZE COMMAND...: shows what the command leaves of the capabilities of a file with this size.
after() {
    rm -f file
    head -c "$2" /dev/urandom >file
    setcap cap_chown+ep "$B/file"
    "${@:3}" >/dev/null
    echo "$1: $(getcap "$B/file" | cut -d ' ' -f 2)"
}

after read 100 cat file
for size in 100 16384; do
    after "append to $size" "$size" dd if=data of=file count=1 conv=notrunc oflag=append status=none
    after "overwrite of $size" "$size" dd if=data of=file bs=10 count=1 conv=notrunc status=none
    after "truncate of $size" "$size" truncate -s 50 file
done
after "direct overwrite" 16384 dd if=data of=file bs=4096 conv=notrunc oflag=direct status=none
after "direct write to a hole" 16384 dd if=data of=file bs=4096 seek=100 conv=notrunc oflag=direct status=none
after allocate 16384 fallocate -l 32768 file
after "punch a hole" 16384 fallocate -p -l 4096 file
after "copy a range" 16384 python 'os.copy_file_range(os.open("data", os.O_RDONLY), os.open("file", os.O_WRONLY), 4096)'
after chown 100 chown 1 file

for user in 0 1001; do
    for change in "truncate -s 5" "fallocate -l 32768" "fallocate -p -l 4096"; do
        install -m 6777 data program
        # shellcheck disable=SC2086 # The command has arguments.
        as_user "$user" $change program
        echo "$change by $user: $(stat -c %a "$B/program")"
    done
done
