/* load [OPTION...] FILE...: direct I/O with one thread for each FILE, which submits and waits as QEMU does with aio=native.
 *
 * Prints one line of JSON. Unlike fio, it starts instantly, and reads the CPU time of other processes right before and after the I/O.
 *
 *   -w        write instead of read
 *   -b KIB    size of an I/O (4). I/O of 4 KiB is random, and visits each block once before it repeats. Larger I/O is sequential
 *   -d DEPTH  queue depth for each file (1)
 *   -s MIB    length of the range, a power of two (32). If a file is named again, it gets the next range
 *   -n COUNT  stop after this many I/Os for each file
 *   -t MS     stop after this time
 *   -p PIDS   report the threads of the processes that match this glob */
#define _GNU_SOURCE
#include <fcntl.h>
#include <poll.h>
#include <pthread.h>
#include <sys/eventfd.h>
#include <time.h>

#include "aio.h"
#include "tasks.h"

struct job {
    const char *path;
    int fd;
    int eventfd;
    struct aio *aio;
    char *buffers;
    uint64_t base;
    uint64_t submitted;
    uint64_t completed;
};

static int opcode = IOCB_CMD_PREAD;
static uint64_t io_bytes = 4096;
static uint64_t depth = 1;
static uint64_t range_bytes = 32 * MIB;
static uint64_t max_ios = UINT64_MAX;
static uint64_t max_ns = UINT64_MAX;
static const char *pids = "0";
static uint64_t start_ns;
static pthread_barrier_t barrier;

static uint64_t now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000000000ul + now.tv_nsec;
}

static uint64_t offset_of(uint64_t index) {
    uint64_t blocks = range_bytes / io_bytes;
    /* Both steps are permutations, because the number of blocks is a power of two. */
    for (int round = 0; io_bytes == 4096 && round < 3; round++) {
        index = (index * 2654435761u + 1) % blocks;
        index ^= index >> 7;
    }
    return index % blocks * io_bytes;
}

static void queue_io(struct job *job, uint64_t slot) {
    if (job->submitted == max_ios) return;
    uint64_t offset = job->base + offset_of(job->submitted++);
    struct iocb *request = aio_queue(job->aio, opcode, job->fd, job->buffers + slot * io_bytes, io_bytes, offset, slot);
    request->aio_flags = IOCB_FLAG_RESFD;
    request->aio_resfd = job->eventfd;
}

static void *run_job(void *argument) {
    struct job *job = argument;
    pthread_barrier_wait(&barrier);
    for (uint64_t slot = 0; slot < depth; slot++) queue_io(job, slot);
    while (job->completed < job->submitted) {
        struct io_event event;
        aio_submit(job->aio);
        while (!aio_take(job->aio, &event)) {
            poll(&(struct pollfd){.fd = job->eventfd, .events = POLLIN}, 1, -1);
            eventfd_read(job->eventfd, &(eventfd_t){0});
        }
        bool has_time = now_ns() - start_ns < max_ns;
        do {
            if (event.res != (int64_t)io_bytes) errx(1, "I/O on %s: %s", job->path, event.res < 0 ? strerror(-event.res) : "short transfer");
            job->completed++;
            if (has_time) queue_io(job, event.data);
        } while (aio_take(job->aio, &event));
    }
    pthread_barrier_wait(&barrier);
    /* The thread's CPU time can be read only while it exists. */
    pause();
    return NULL;
}

static void start_job(struct job *job) {
    job->fd = open(job->path, O_RDWR | O_DIRECT);
    if (job->fd < 0) err(1, "cannot open %s", job->path);
    job->eventfd = eventfd(0, EFD_NONBLOCK);
    job->aio = aio_open();
    job->buffers = memset(allocate(depth * io_bytes), 7, depth * io_bytes);
    pthread_t thread;
    if (pthread_create(&thread, NULL, run_job, job)) errx(1, "cannot start a thread");
    pthread_setname_np(thread, "load-job");
}

static void parse_options(int argc, char **argv) {
    for (int option; (option = getopt(argc, argv, "wb:d:s:n:t:p:")) != -1;) {
        switch (option) {
        case 'w': opcode = IOCB_CMD_PWRITE; break;
        case 'b': io_bytes = atol(optarg) * 1024; break;
        case 'd': depth = atol(optarg); break;
        case 's': range_bytes = atol(optarg) * MIB; break;
        case 'n': max_ios = atol(optarg); break;
        case 't': max_ns = atol(optarg) * 1000000; break;
        case 'p': pids = optarg; break;
        default: exit(2);
        }
    }
    if (optind == argc) errx(2, "usage: load [OPTION...] FILE...");
    if (!depth || depth > MAX_AIO_DEPTH) errx(2, "the queue depth must be between 1 and %d", MAX_AIO_DEPTH);
    if (!io_bytes || range_bytes < io_bytes || range_bytes & (range_bytes - 1)) errx(2, "the range must be a power of two, and hold an I/O");
}

int main(int argc, char **argv) {
    parse_options(argc, argv);
    int count = argc - optind;
    struct job *jobs = allocate(count * sizeof *jobs);
    pthread_barrier_init(&barrier, NULL, count + 1);
    for (int i = 0; i < count; i++) {
        jobs[i].path = argv[optind + i];
        if (i && !strcmp(jobs[i].path, jobs[i - 1].path)) jobs[i].base = jobs[i - 1].base + range_bytes;
        start_job(&jobs[i]);
    }

    struct tasks before = read_tasks(pids);
    start_ns = now_ns();
    pthread_barrier_wait(&barrier);
    pthread_barrier_wait(&barrier);
    uint64_t elapsed_ns = now_ns() - start_ns;
    struct tasks after = read_tasks(pids);

    uint64_t ios = 0;
    for (int i = 0; i < count; i++) ios += jobs[i].completed;
    printf("{\"ios\":%lu,\"elapsed_ns\":%lu,\"threads\":", ios, elapsed_ns);
    print_task_usage(before, after);
    printf("}\n");
}
