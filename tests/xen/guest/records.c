// Writes and verifies numbered records on a disk. It is PID 1 of the Xen guest, and the verifier in dom0.
//
//   records IMAGE     prints "intact N", the number of records before the first empty block; fails if any block is damaged
//   as PID 1          prints "found N", and then appends records for ever
//
// Record N fills block N - 1. The guest prints "flushed N" only after the flush has returned, and "verified N" after it has read all
// records again. All I/O is direct, so no cache of the reader can hide a lost write. After an error, the guest does no more I/O.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { RECORD_BYTES = 4096, RECORDS_PER_READ = 32, RECORDS_PER_VERIFICATION = 3, PAUSE_US = 500000 };

struct record {
    uint64_t words[RECORD_BYTES / sizeof(uint64_t)];
};

static struct record buffer[RECORDS_PER_READ] __attribute__((aligned(RECORD_BYTES)));

// The kernel would panic if PID 1 exited, and Xen would then remove the domain that the test wants to examine.
static _Noreturn void fail(const char *what, long number, const char *reason) {
    printf("ERROR %s %ld: %s\n", what, number, reason);
    while (getpid() == 1) pause();
    exit(1);
}

static void fill(struct record *record, long number) {
    for (size_t i = 0; i < RECORD_BYTES / sizeof(uint64_t); i++) record->words[i] = (uint64_t)number << 32 | i;
}

// Returns the number of consecutive records. They end at the first empty block, and no record may follow it in the same read.
static long count_records(int disk) {
    static const struct record empty;
    struct record expected;
    long count = 0;
    for (long first = 0; count == first; first += RECORDS_PER_READ) {
        ssize_t length = pread(disk, buffer, sizeof buffer, first * RECORD_BYTES);
        if (length != sizeof buffer) fail("reading record", first + 1, length < 0 ? strerror(errno) : "end of the disk");
        for (long i = 0; i < RECORDS_PER_READ; i++) {
            if (memcmp(&buffer[i], &empty, RECORD_BYTES) == 0) continue;
            if (count != first + i) fail("record", count + 1, "missing");
            fill(&expected, ++count);
            if (memcmp(&buffer[i], &expected, RECORD_BYTES) != 0) fail("record", count, "damaged");
        }
    }
    return count;
}

static int open_guest_disk(void) {
    if (mount("dev", "/dev", "devtmpfs", 0, NULL) != 0) fail("mounting /dev, errno", errno, strerror(errno));
    int module = open("/xen_blkfront.ko", O_RDONLY);
    if (module < 0 || syscall(SYS_finit_module, module, "", 0) != 0) fail("loading xen-blkfront, errno", errno, strerror(errno));
    close(module);
    for (;;) {
        int disk = open("/dev/xvda", O_RDWR | O_DIRECT);
        if (disk >= 0) return disk;
        usleep(PAUSE_US);
    }
}

static _Noreturn void append_records(int disk) {
    long number = count_records(disk);
    printf("found %ld\n", number);
    for (;;) {
        fill(buffer, ++number);
        off_t offset = (number - 1) * RECORD_BYTES;
        if (pwrite(disk, buffer, RECORD_BYTES, offset) != RECORD_BYTES) fail("writing record", number, strerror(errno));
        if (fdatasync(disk) != 0) fail("flushing record", number, strerror(errno));
        printf("flushed %ld\n", number);
        if (number % RECORDS_PER_VERIFICATION == 0) {
            long count = count_records(disk);
            if (count < number) fail("record", count + 1, "missing");
            printf("verified %ld\n", number);
        }
        usleep(PAUSE_US);
    }
}

int main(int argc, char **argv) {
    setvbuf(stdout, NULL, _IOLBF, 0);
    if (getpid() == 1) append_records(open_guest_disk());
    if (argc != 2) {
        fputs("usage: records IMAGE\n", stderr);
        return 2;
    }
    int image = open(argv[1], O_RDONLY | O_DIRECT);
    if (image < 0) fail("opening the image, errno", errno, strerror(errno));
    printf("intact %ld\n", count_records(image));
    close(image);
    return 0;
}
