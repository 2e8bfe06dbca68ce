/* virtio SOCKET COUNT STREAM...: acts as a guest's virtio-blk driver for a vhost-user export of qemu-storage-daemon.
 * virtio --command PROGRAM [ARGUMENT...]: measures a command instead.
 *
 * A STREAM is OPERATION:KIB:DEPTH:ORDER:FROM_MIB:SPAN_MIB[:SKEW_BYTES]. OPERATION is read, write, commit (a write and then a flush), discard or
 * zero, and ORDER is seq or rand. All streams run until the first one has completed COUNT operations.
 *
 * Prints one line of JSON, with the CPU time of all processes and kernel threads, and the mean latency of each stream. */
#define _GNU_SOURCE
#include <dirent.h>
#include <err.h>
#include <linux/virtio_blk.h>
#include <linux/virtio_ring.h>
#include <poll.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/eventfd.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#define MIB (1ul << 20)
enum { MAX_STREAMS = 4, MAX_SLOTS = 80, RING_SIZE = 256, DESCRIPTORS_PER_SLOT = 3 };
/* The guest's memory has the ring, then the headers, and then the data. */
enum { HEADERS_AT = 64 << 10, DATA_AT = 1 << 20 };
/* The requests of the vhost-user protocol that a driver needs. */
enum { GET_FEATURES = 1, SET_FEATURES, SET_OWNER, SET_MEM_TABLE = 5, SET_VRING_NUM = 8, SET_VRING_ADDR, SET_VRING_BASE, SET_VRING_KICK = 12, SET_VRING_CALL };

static const struct operation {
    const char *name;
    uint32_t type;
    bool has_data;
    bool flushes;
} OPERATIONS[] = {
    {"read", VIRTIO_BLK_T_IN, true, false},
    {"write", VIRTIO_BLK_T_OUT, true, false},
    {"commit", VIRTIO_BLK_T_OUT, true, true},
    {"discard", VIRTIO_BLK_T_DISCARD, false, false},
    {"zero", VIRTIO_BLK_T_WRITE_ZEROES, false, false},
};

struct stream {
    const struct operation *operation;
    bool is_random;
    uint64_t io_bytes;
    uint64_t start;
    uint64_t positions;
    uint64_t submitted;
    uint64_t completed;
    uint64_t total_ns;
};

/* One operation in flight. */
struct slot {
    struct stream *stream;
    uint64_t data_at;
    uint64_t start_ns;
    bool needs_flush;
};

struct header {
    struct virtio_blk_outhdr request;
    struct virtio_blk_discard_write_zeroes range;
    uint8_t status;
};

static struct stream streams[MAX_STREAMS];
static struct slot slots[MAX_SLOTS];
static int slot_count;
static uint64_t memory_bytes = DATA_AT;
static char *memory;
static struct vring ring;
static uint16_t offered;
static int kick_fd;
static int call_fd;

static uint64_t read_clock(clockid_t clock) {
    struct timespec time = {0};
    clock_gettime(clock, &time);
    return time.tv_sec * 1000000000ul + time.tv_nsec;
}

/* Unlike those of threads, the clock of a process includes the threads that have exited. */
static uint64_t cpu_ns_of_others(void) {
    DIR *processes = opendir("/proc");
    if (!processes) err(1, "/proc");
    uint64_t total = 0;
    for (struct dirent *entry; (entry = readdir(processes));) {
        clockid_t clock;
        pid_t pid = atoi(entry->d_name);
        if (pid && pid != getpid() && !clock_getcpuclockid(pid, &clock)) total += read_clock(clock);
    }
    closedir(processes);
    return total;
}

static void parse_stream(struct stream *stream, const char *text) {
    char name[16];
    char order[16];
    double kib;
    int depth;
    uint64_t from_mib;
    uint64_t span_mib;
    uint64_t skew_bytes = 0;
    int fields = sscanf(text, "%15[a-z]:%lf:%d:%15[a-z]:%lu:%lu:%lu", name, &kib, &depth, order, &from_mib, &span_mib, &skew_bytes);
    for (size_t i = 0; fields >= 6 && i < sizeof OPERATIONS / sizeof *OPERATIONS; i++)
        if (!strcmp(name, OPERATIONS[i].name)) stream->operation = &OPERATIONS[i];
    if (!stream->operation || kib < 0.5 || kib > span_mib * 1024 || depth < 1) errx(2, "invalid stream: %s", text);
    if (depth > MAX_SLOTS - slot_count) errx(2, "the queue depths must add up to at most %d", MAX_SLOTS);
    stream->is_random = !strcmp(order, "rand");
    stream->io_bytes = kib * 1024;
    stream->start = from_mib * MIB + skew_bytes;
    stream->positions = span_mib * MIB / stream->io_bytes;
    while (depth--) {
        slots[slot_count++] = (struct slot){.stream = stream, .data_at = memory_bytes};
        if (stream->operation->has_data) memory_bytes += (stream->io_bytes + 4095) & ~4095ul;
    }
}

/* Sends a vhost-user message, with the descriptor `fd` unless that is negative. */
static void send_message(int socket, uint32_t request, const uint64_t *payload, uint32_t words, int fd) {
    uint32_t header[] = {request, 1, words * sizeof *payload};
    struct iovec parts[] = {{header, sizeof header}, {(void *)payload, header[2]}};
    union {
        struct cmsghdr header;
        char bytes[CMSG_SPACE(sizeof fd)];
    } control = {.header = {CMSG_LEN(sizeof fd), SOL_SOCKET, SCM_RIGHTS}};
    memcpy(control.bytes + CMSG_LEN(0), &fd, sizeof fd);
    struct msghdr message = {.msg_iov = parts, .msg_iovlen = 2, .msg_control = &control, .msg_controllen = fd < 0 ? 0 : sizeof control};
    if (sendmsg(socket, &message, 0) < 0) err(1, "sendmsg");
}

static void connect_to_export(const char *path) {
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    snprintf(address.sun_path, sizeof address.sun_path, "%s", path);
    int export = socket(AF_UNIX, SOCK_STREAM, 0);
    if (export < 0 || connect(export, (struct sockaddr *)&address, sizeof address)) err(1, "cannot connect to %s", path);
    int memory_fd = memfd_create("guest", 0);
    if (ftruncate(memory_fd, memory_bytes)) err(1, "ftruncate");
    memory = mmap(NULL, memory_bytes, PROT_READ | PROT_WRITE, MAP_SHARED, memory_fd, 0);
    if (memory == MAP_FAILED) err(1, "mmap");
    memset(memory + DATA_AT, 7, memory_bytes - DATA_AT);
    vring_init(&ring, RING_SIZE, memory, 4096);
    kick_fd = eventfd(0, 0);
    call_fd = eventfd(0, 0);

    const uint64_t first_queue[] = {0};
    send_message(export, SET_OWNER, NULL, 0, -1);
    send_message(export, SET_FEATURES, (uint64_t[]){1ul << VIRTIO_F_VERSION_1 | 1 << VIRTIO_BLK_F_FLUSH}, 1, -1);
    send_message(export, SET_MEM_TABLE, (uint64_t[]){1, 0, memory_bytes, (uintptr_t)memory, 0}, 5, memory_fd);
    send_message(export, SET_VRING_NUM, (uint64_t[]){(uint64_t)RING_SIZE << 32}, 1, -1);
    send_message(export, SET_VRING_BASE, first_queue, 1, -1);
    send_message(export, SET_VRING_ADDR, (uint64_t[]){0, (uintptr_t)ring.desc, (uintptr_t)ring.used, (uintptr_t)ring.avail, 0}, 5, -1);
    send_message(export, SET_VRING_CALL, first_queue, 1, call_fd);
    send_message(export, SET_VRING_KICK, first_queue, 1, kick_fd);
    /* The reply to this shows that the export has handled the other messages. */
    send_message(export, GET_FEATURES, NULL, 0, -1);
    char reply[20];
    if (recv(export, reply, sizeof reply, MSG_WAITALL) != sizeof reply) errx(1, "the export has closed the connection");
}

static struct header *header_of(int slot) {
    return (struct header *)(memory + HEADERS_AT) + slot;
}

static struct vring_desc describe(const void *address, uint32_t bytes, uint16_t flags, uint16_t next) {
    return (struct vring_desc){(const char *)address - memory, bytes, flags, next};
}

static void offer(int slot, uint32_t type, uint64_t offset) {
    const struct stream *stream = slots[slot].stream;
    struct header *header = header_of(slot);
    *header = (struct header){.request = {.type = type, .sector = offset / 512}, .range = {offset / 512, stream->io_bytes / 512, 0}};
    uint16_t first = slot * DESCRIPTORS_PER_SLOT;
    uint16_t data_flags = VRING_DESC_F_NEXT | (type == VIRTIO_BLK_T_IN ? VRING_DESC_F_WRITE : 0);
    ring.desc[first] = describe(&header->request, sizeof header->request, VRING_DESC_F_NEXT, first + (type == VIRTIO_BLK_T_FLUSH ? 2 : 1));
    ring.desc[first + 1] = stream->operation->has_data ? describe(memory + slots[slot].data_at, stream->io_bytes, data_flags, first + 2)
                                                       : describe(&header->range, sizeof header->range, data_flags, first + 2);
    ring.desc[first + 2] = describe(&header->status, 1, VRING_DESC_F_WRITE, 0);
    ring.avail->ring[offered++ % RING_SIZE] = first;
}

static void start_operation(int slot, uint64_t now_ns) {
    struct stream *stream = slots[slot].stream;
    uint64_t position = stream->submitted++;
    /* Both steps are permutations if the number of positions is a power of two. */
    for (int round = 0; stream->is_random && round < 3; round++) {
        position = (position * 2654435761u + 1) % stream->positions;
        position ^= position >> 7;
    }
    slots[slot].start_ns = now_ns;
    slots[slot].needs_flush = stream->operation->flushes;
    offer(slot, stream->operation->type, stream->start + position % stream->positions * stream->io_bytes);
}

/* Returns whether the slot is still in use. */
static bool complete(int slot, uint64_t now_ns, uint64_t count) {
    struct stream *stream = slots[slot].stream;
    if (header_of(slot)->status != VIRTIO_BLK_S_OK) errx(1, "a %s has failed", stream->operation->name);
    if (slots[slot].needs_flush) {
        slots[slot].needs_flush = false;
        offer(slot, VIRTIO_BLK_T_FLUSH, 0);
        return true;
    }
    stream->completed++;
    stream->total_ns += now_ns - slots[slot].start_ns;
    bool continues = (stream == streams ? stream->submitted : streams->completed) < count;
    if (continues) start_operation(slot, now_ns);
    return continues;
}

static void run_streams(uint64_t count) {
    uint16_t seen = 0;
    uint64_t now_ns = read_clock(CLOCK_MONOTONIC);
    for (int slot = 0; slot < slot_count; slot++) start_operation(slot, now_ns);
    for (int busy = slot_count; busy;) {
        if (ring.avail->idx != offered) {
            __atomic_store_n(&ring.avail->idx, offered, __ATOMIC_RELEASE);
            eventfd_write(kick_fd, 1);
        }
        while (seen == __atomic_load_n(&ring.used->idx, __ATOMIC_ACQUIRE)) {
            /* QEMU has made the descriptor non-blocking. */
            poll(&(struct pollfd){.fd = call_fd, .events = POLLIN}, 1, -1);
            eventfd_read(call_fd, &(eventfd_t){0});
        }
        now_ns = read_clock(CLOCK_MONOTONIC);
        while (seen != __atomic_load_n(&ring.used->idx, __ATOMIC_ACQUIRE))
            busy -= !complete(ring.used->ring[seen++ % RING_SIZE].id / DESCRIPTORS_PER_SLOT, now_ns, count);
    }
}

/* Counts the command as one operation of the first stream. Returns its CPU time. */
static uint64_t run_command(char **command) {
    uint64_t start_ns = read_clock(CLOCK_MONOTONIC);
    pid_t pid = fork();
    if (!pid) {
        execvp(*command, command);
        err(127, "%s", *command);
    }
    int status;
    struct rusage usage;
    if (wait4(pid, &status, 0, &usage) != pid || status) errx(1, "%s has failed", *command);
    streams[0] = (struct stream){.completed = 1, .total_ns = read_clock(CLOCK_MONOTONIC) - start_ns};
    return (usage.ru_utime.tv_sec + usage.ru_stime.tv_sec) * 1000000000ul + (usage.ru_utime.tv_usec + usage.ru_stime.tv_usec) * 1000;
}

int main(int argc, char **argv) {
    bool is_command = argc > 2 && !strcmp(argv[1], "--command");
    int stream_count = is_command ? 1 : argc - 3;
    if (stream_count < 1 || stream_count > MAX_STREAMS) errx(2, "usage: virtio SOCKET COUNT STREAM..., or virtio --command PROGRAM...");
    if (!is_command) {
        for (int i = 0; i < stream_count; i++) parse_stream(&streams[i], argv[3 + i]);
        connect_to_export(argv[1]);
    }

    uint64_t cpu_ns = -cpu_ns_of_others();
    cpu_ns -= read_clock(CLOCK_PROCESS_CPUTIME_ID);
    if (is_command) {
        cpu_ns += run_command(argv + 2);
    } else {
        run_streams(atol(argv[2]));
    }
    cpu_ns += read_clock(CLOCK_PROCESS_CPUTIME_ID);
    cpu_ns += cpu_ns_of_others();

    printf("{\"cpu_ns\":%lu,\"latencies_ns\":[", cpu_ns / streams[0].completed);
    for (int i = 0; i < stream_count; i++) printf("%s%lu", i ? "," : "", streams[i].total_ns / streams[i].completed);
    printf("]}\n");
}
