/* floor DEVICE IMAGE_MIB DIRECTORY: the least that I/O through /dev/fuse can cost.
 *
 * Mounts a file system whose files 0 to 7 are consecutive ranges of DEVICE, and forwards their I/O without locks or extent maps until it is
 * unmounted. It has one thread. The reads of /dev/fuse, the I/O on the device and the replies all share one io_submit. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <linux/fuse.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/param.h>
#include <sys/stat.h>

#include "aio.h"

#ifndef FOPEN_PARALLEL_DIRECT_WRITES
#define FOPEN_PARALLEL_DIRECT_WRITES (1 << 6)
#endif

enum { PAGE_BYTES = 4096, SLOTS = 320, IMAGES = 8, FIRST_IMAGE_NODE = 2 };
/* How many reads of /dev/fuse to submit after a wakeup, and while each of them finds a request. */
enum { MIN_BATCH = 2, MAX_BATCH = 8 };

/* A request and then its reply. The layout puts the data of both at a page boundary, so the device needs no copy of it. */
struct slot {
    enum { RECEIVING, FORWARDING, REPLYING } state;
    char padding[PAGE_BYTES - sizeof(int) - sizeof(struct fuse_in_header) - sizeof(struct fuse_write_in)];
    struct fuse_in_header header;
    union {
        /* fuse_read_in has the same layout. */
        struct fuse_write_in io;
        char name[1];
        struct {
            char unused[sizeof(struct fuse_write_in) - sizeof(struct fuse_out_header)];
            struct fuse_out_header reply;
        };
    };
    union {
        char data[MIB + PAGE_BYTES];
        struct fuse_init_out init;
        struct fuse_entry_out entry;
        struct fuse_attr_out attr;
        struct fuse_open_out open;
        struct fuse_write_out written;
    };
};

static int device;
static int fuse;
static uint64_t image_bytes;
static struct aio *aio;
static struct slot *free_slots[SLOTS];
static int free_count;

static void release(struct slot *slot) { free_slots[free_count++] = slot; }

static void receive(void) {
    if (!free_count) errx(1, "more than %d requests are in flight", SLOTS);
    struct slot *slot = free_slots[--free_count];
    slot->state = RECEIVING;
    aio_queue(aio, IOCB_CMD_PREAD, fuse, &slot->header, sizeof slot->data, 0, (uintptr_t)slot);
}

/* I/O ends at the end of its image. */
static void forward(struct slot *slot, int opcode) {
    uint64_t remaining = image_bytes - MIN(slot->io.offset, image_bytes);
    uint64_t offset = (slot->header.nodeid - FIRST_IMAGE_NODE) * image_bytes + slot->io.offset;
    slot->state = FORWARDING;
    aio_queue(aio, opcode, device, slot->data, MIN(slot->io.size, remaining), offset, (uintptr_t)slot);
}

/* `result` is the length of the data, or a negative errno. */
static void reply(struct slot *slot, int result) {
    slot->reply = (struct fuse_out_header){.len = sizeof slot->reply, .unique = slot->header.unique};
    if (result < 0) slot->reply.error = result;
    else slot->reply.len += result;
    slot->state = REPLYING;
    aio_queue(aio, IOCB_CMD_PWRITE, fuse, &slot->reply, slot->reply.len, 0, (uintptr_t)slot);
}

static struct fuse_attr attributes(uint64_t node) {
    return (struct fuse_attr){.ino = node, .size = image_bytes, .mode = node == FUSE_ROOT_ID ? S_IFDIR | 0700 : S_IFREG | 0600, .nlink = 1};
}

static void dispatch(struct slot *slot) {
    switch (slot->header.opcode) {
    case FUSE_READ:
        return forward(slot, IOCB_CMD_PREAD);
    case FUSE_WRITE:
        return forward(slot, IOCB_CMD_PWRITE);
    case FUSE_INIT:
        slot->init = (struct fuse_init_out){
            .major = FUSE_KERNEL_VERSION, .minor = FUSE_KERNEL_MINOR_VERSION, .max_write = MIB, .max_pages = MIB / PAGE_BYTES,
            .max_background = UINT16_MAX, .congestion_threshold = UINT16_MAX,
            .flags = FUSE_ASYNC_READ | FUSE_BIG_WRITES | FUSE_ASYNC_DIO | FUSE_MAX_PAGES | FUSE_HANDLE_KILLPRIV_V2,
        };
        return reply(slot, sizeof slot->init);
    case FUSE_LOOKUP: {
        unsigned image = slot->name[0] - '0';
        if (image >= IMAGES) return reply(slot, -ENOENT);
        uint64_t node = FIRST_IMAGE_NODE + image;
        slot->entry = (struct fuse_entry_out){.nodeid = node, .attr_valid = 1, .attr = attributes(node)};
        return reply(slot, sizeof slot->entry);
    }
    case FUSE_GETATTR:
        slot->attr = (struct fuse_attr_out){.attr_valid = 1, .attr = attributes(slot->header.nodeid)};
        return reply(slot, sizeof slot->attr);
    case FUSE_OPEN:
        slot->open = (struct fuse_open_out){.open_flags = FOPEN_DIRECT_IO | FOPEN_PARALLEL_DIRECT_WRITES};
        return reply(slot, sizeof slot->open);
    case FUSE_FORGET:
    case FUSE_BATCH_FORGET:
        return release(slot);
    default:
        return reply(slot, -ENOSYS);
    }
}

/* Starts the next step for a slot whose last one has completed. Returns whether the slot has received a new request. */
static bool advance(struct slot *slot, int result) {
    if (slot->state == RECEIVING && result == -ENODEV) exit(0);
    if (slot->state == RECEIVING && result > 0) {
        dispatch(slot);
        return true;
    }
    if (slot->state != FORWARDING) {
        release(slot);
    } else if (slot->header.opcode == FUSE_WRITE && result >= 0) {
        slot->written = (struct fuse_write_out){.size = result};
        reply(slot, sizeof slot->written);
    } else {
        reply(slot, result);
    }
    return false;
}

static void serve(void) {
    int batch = MIN_BATCH;
    bool is_polling = false;
    for (;;) {
        for (int i = 0; i < batch; i++) receive();
        if (!batch && !is_polling) {
            aio_queue(aio, IOCB_CMD_POLL, fuse, (void *)POLLIN, 0, 0, 0);
            is_polling = true;
        }
        aio_submit(aio);
        int received = 0;
        int next_batch = 0;
        struct io_event event;
        while (aio_take(aio, &event) || (is_polling && !aio->queued && aio_wait(aio, &event))) {
            if (event.data) {
                received += advance((struct slot *)event.data, event.res);
            } else {
                is_polling = false;
                next_batch = MIN_BATCH;
            }
        }
        batch = batch && received == batch ? MAX_BATCH : next_batch;
    }
}

/* Takes the nice value and the time slice of Luna's daemon, if that is permitted. */
static void raise_priority(void) {
    struct {
        uint32_t size, policy;
        uint64_t flags;
        int32_t nice, priority;
        uint64_t runtime_ns, deadline_ns, period_ns;
    } attr = {.size = sizeof attr, .nice = -10, .runtime_ns = 500000};
    syscall(SYS_sched_setattr, 0, &attr, 0);
}

int main(int argc, char **argv) {
    if (argc != 4) errx(2, "usage: floor DEVICE IMAGE_MIB DIRECTORY");
    image_bytes = atol(argv[2]) * MIB;
    device = open(argv[1], O_RDWR | O_DIRECT);
    if (device < 0) err(1, "cannot open %s", argv[1]);
    fuse = open("/dev/fuse", O_RDWR | O_NONBLOCK);
    if (fuse < 0) err(1, "cannot open /dev/fuse");
    aio = aio_open();
    for (int i = 0; i < SLOTS; i++) release(allocate(sizeof(struct slot)));
    char options[128];
    snprintf(options, sizeof options, "fd=%d,rootmode=40000,user_id=0,group_id=0,default_permissions", fuse);
    if (syscall(SYS_mount, "floor", argv[3], "fuse.floor", MS_NOSUID | MS_NODEV, options)) err(1, "cannot mount on %s", argv[3]);
    raise_priority();
    serve();
}
