/* Compares block devices or files with the first one: `compare A OFFSET B OFFSET [C OFFSET]... read|write|flush DEPTH WINDOWS`; flush: one after
 * each write. Random 4 KiB requests within SAN_span MiB (32) after each offset, with DEPTH in flight. The devices take turns in short windows, so
 * other programs of the machine disturb all alike. Prints a line for B, C and so on: the median window; the fastest tenth, which other programs
 * disturb least; and the time of the only processor for a request in the median window, which includes that of the array.
 * The requests are sent with Linux AIO, or with io_uring if SAN_engine=io_uring. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <linux/aio_abi.h>
#include <linux/io_uring.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

enum { SIZE = 4096, MOST = 128, DEVICES = 8 };
static struct device { int fd; long offset; double *speed, seconds, idle; } devices[DEVICES];
static int requests, flushes, blocks;
static aio_context_t context;
static char *buffer;

static struct { int fd; char *rings; struct io_uring_sqe *entries; struct io_uring_params params; } ring = { .fd = -1 };

static unsigned *ring_field(unsigned offset)
{
	return (unsigned *)(ring.rings + offset);
}

static void set_up_ring(void)
{
	ring.fd = syscall(SYS_io_uring_setup, MOST, &ring.params);
	ring.rings = mmap(0, ring.params.cq_off.cqes + ring.params.cq_entries * sizeof(struct io_uring_cqe) + MOST * sizeof(unsigned),
		PROT_READ | PROT_WRITE, MAP_SHARED, ring.fd, IORING_OFF_SQ_RING);
	ring.entries = mmap(0, MOST * sizeof(struct io_uring_sqe), PROT_READ | PROT_WRITE, MAP_SHARED, ring.fd, IORING_OFF_SQES);
	if (ring.rings == MAP_FAILED || ring.entries == MAP_FAILED)
		perror("io_uring"), exit(1);
}

static void submit_to_ring(const struct iocb *request)
{
	unsigned *tail = ring_field(ring.params.sq_off.tail);
	unsigned index = *tail % MOST;
	ring.entries[index] = (struct io_uring_sqe) { .opcode = request->aio_lio_opcode == IOCB_CMD_PREAD ? IORING_OP_READ : IORING_OP_WRITE,
		.fd = request->aio_fildes, .off = request->aio_offset, .addr = request->aio_buf, .len = SIZE, .user_data = request->aio_data };
	ring_field(ring.params.sq_off.array)[index] = index;
	__atomic_store_n(tail, *tail + 1, __ATOMIC_RELEASE);
	if (syscall(SYS_io_uring_enter, ring.fd, 1, 0, 0, 0, 0) != 1)
		perror("io_uring_enter"), exit(1);
}

/* Waits for at least one completion, and returns their number. */
static int complete(struct io_event *events)
{
	if (ring.fd < 0)
		return syscall(SYS_io_getevents, context, 1, MOST, events, 0);
	syscall(SYS_io_uring_enter, ring.fd, 0, 1, IORING_ENTER_GETEVENTS, 0, 0);
	struct io_uring_cqe *all = (struct io_uring_cqe *)ring_field(ring.params.cq_off.cqes);
	unsigned *head = ring_field(ring.params.cq_off.head);
	int count = 0;
	for (; *head != __atomic_load_n(ring_field(ring.params.cq_off.tail), __ATOMIC_ACQUIRE); __atomic_store_n(head, *head + 1, __ATOMIC_RELEASE)) {
		struct io_uring_cqe *one = &all[*head % ring.params.cq_entries];
		events[count++] = (struct io_event) { .data = one->user_data, .res = one->res };
	}
	return count;
}

static double now(void)
{
	struct timespec t;
	clock_gettime(CLOCK_MONOTONIC, &t);
	return t.tv_sec + t.tv_nsec / 1e9;
}

static void submit(int fd, long offset, int op, int slot)
{
	static struct iocb all[MOST];
	struct iocb *one = &all[slot];
	*one = (struct iocb) { .aio_data = slot, .aio_fildes = fd, .aio_lio_opcode = op, .aio_buf = (unsigned long)(buffer + slot * SIZE),
		.aio_nbytes = SIZE, .aio_offset = offset + random() % blocks * SIZE };
	if (ring.fd >= 0)
		submit_to_ring(one);
	else if (syscall(SYS_io_submit, context, 1, &one) != 1)
		perror("io_submit"), exit(1);
}

/* Requests per second. */
static double window(int fd, long offset, int op, int depth)
{
	double begun = now();
	for (int i = 0; i < depth; i++)
		submit(fd, offset, op, i);
	for (int done = 0, sent = depth; done < requests;) {
		struct io_event events[MOST];
		int n = complete(events);
		for (int i = 0; i < n; i++, done++) {
			if (events[i].res != SIZE)
				fprintf(stderr, "error %ld\n", (long)events[i].res), exit(1);
			if (flushes && fdatasync(fd))
				perror("flush"), exit(1);
			if (sent < requests)
				submit(fd, offset, op, events[i].data), sent++;
		}
	}
	return requests / (now() - begun);
}

static int order(const void *a, const void *b)
{
	return (*(double *)a > *(double *)b) - (*(double *)a < *(double *)b);
}

/* In steps of 10 ms, which even out over many windows. */
static double idle(void)
{
	double seconds;
	FILE *file = fopen("/proc/uptime", "r");
	if (!file || fscanf(file, "%*f %lf", &seconds) != 1)
		perror("/proc/uptime"), exit(1);
	fclose(file);
	return seconds;
}

static void measure(struct device *d, int w, int op, int depth)
{
	double begun = now(), was_idle = idle();
	d->speed[w] = window(d->fd, d->offset, op, depth);
	d->idle += idle() - was_idle, d->seconds += now() - begun;
}

static double processor_us(const struct device *d, int windows)
{
	return (1 - d->idle / d->seconds) * 1e6 / d->speed[windows / 2];
}

int main(int n, char **v)
{
	int count = (n - 4) / 2, turns[DEVICES];
	if (count < 2 || count > DEVICES || n % 2)
		return 2;
	const char *what = v[n - 3], *span = getenv("SAN_span");
	int op = strcmp(what, "read") ? IOCB_CMD_PWRITE : IOCB_CMD_PREAD, depth = atoi(v[n - 2]), windows = atoi(v[n - 1]);
	requests = depth > 32 ? 2 * depth : 64, flushes = !strcmp(what, "flush"), blocks = (span ? atoi(span) : 32) * 256;
	if (depth > MOST || posix_memalign((void **)&buffer, SIZE, MOST * SIZE) || syscall(SYS_io_setup, MOST, &context))
		return perror("compare"), 1;
	/* not zeros, which take no space in an attached image */
	memset(buffer, 1, MOST * SIZE);
	if (getenv("SAN_engine") && !strcmp(getenv("SAN_engine"), "io_uring"))
		set_up_ring();
	for (int i = 0; i < count; i++) {
		devices[i] = (struct device) { open(v[1 + 2 * i], O_RDWR | O_DIRECT), atol(v[2 + 2 * i]), calloc(windows, sizeof(double)) };
		turns[i] = i;
		if (devices[i].fd < 0)
			return perror(v[1 + 2 * i]), 1;
	}
	/* in random order, because a device may leave work for the next window */
	for (int w = 0; w < windows; w++)
		for (int left = count; left > 0; left--) {
			int at = random() % left, which = turns[at];
			turns[at] = turns[left - 1], turns[left - 1] = which;
			measure(&devices[which], w, op, depth);
		}
	for (int i = 0; i < count; i++)
		qsort(devices[i].speed, windows, sizeof(double), order);
	for (struct device *d = devices + 1; d < devices + count; d++) {
		printf("%s, depth %d:", what, depth);
		for (int i = 0; i < 2; i++) {
			int at = windows * (i ? 9 : 5) / 10;
			printf(" %s %.0f and %.0f per second, ratio %.3f;", i ? "fastest tenth" : "median", devices->speed[at], d->speed[at],
				d->speed[at] / devices->speed[at]);
		}
		printf(" CPU %.0f and %.0f us\n", processor_us(devices, windows), processor_us(d, windows));
	}
	return 0;
}
