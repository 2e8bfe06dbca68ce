/* Linux AIO without libaio, for load.c and floor.c. Any failure ends the program. */
#pragma once
#include <err.h>
#include <linux/aio_abi.h>
#include <stdbool.h>
#include <stdint.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

#define MIB (1ul << 20)
enum { MAX_AIO_DEPTH = 512 };

/* As in the kernel's fs/aio.c. A context is the address of this ring, so taking a completion needs no system call. */
struct aio_ring {
    uint32_t id, nr, head, tail, magic, compat_features, incompat_features, header_length;
    struct io_event events[];
};

struct aio {
    struct aio_ring *ring;
    int queued;
    struct iocb requests[MAX_AIO_DEPTH];
    struct iocb *pointers[MAX_AIO_DEPTH];
};

/* Returns zeroed memory that is aligned for O_DIRECT. */
static inline void *allocate(size_t bytes) {
    void *memory = mmap(NULL, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    if (memory == MAP_FAILED) err(1, "mmap");
    return memory;
}

static inline struct aio *aio_open(void) {
    struct aio *aio = allocate(sizeof *aio);
    if (syscall(SYS_io_setup, MAX_AIO_DEPTH, &aio->ring)) err(1, "io_setup");
    for (int i = 0; i < MAX_AIO_DEPTH; i++) aio->pointers[i] = &aio->requests[i];
    return aio;
}

/* Adds a request to the next aio_submit. Its completion carries `tag`. */
static inline struct iocb *aio_queue(struct aio *aio, int opcode, int fd, void *buffer, size_t bytes, off_t offset, uint64_t tag) {
    struct iocb *request = &aio->requests[aio->queued++];
    *request = (struct iocb){
        .aio_data = tag, .aio_lio_opcode = opcode, .aio_fildes = fd, .aio_buf = (uintptr_t)buffer, .aio_nbytes = bytes, .aio_offset = offset,
    };
    return request;
}

static inline void aio_submit(struct aio *aio) {
    if (aio->queued && syscall(SYS_io_submit, aio->ring, aio->queued, aio->pointers) != aio->queued) err(1, "io_submit");
    aio->queued = 0;
}

/* Takes a completion if there is one. */
static inline bool aio_take(struct aio *aio, struct io_event *event) {
    uint32_t head = aio->ring->head;
    if (head == __atomic_load_n(&aio->ring->tail, __ATOMIC_ACQUIRE)) return false;
    *event = aio->ring->events[head];
    __atomic_store_n(&aio->ring->head, (head + 1) % aio->ring->nr, __ATOMIC_RELEASE);
    return true;
}

/* Waits for a completion. Returns false if a signal interrupted the wait. */
static inline bool aio_wait(struct aio *aio, struct io_event *event) {
    return syscall(SYS_io_getevents, aio->ring, 1, 1, event, NULL) == 1;
}
