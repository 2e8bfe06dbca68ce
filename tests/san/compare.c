/* Compares two block devices: `compare A OFFSET B OFFSET read|write|flush DEPTH WINDOWS`; flush: one after each write. Random 4 KiB requests within 32 MiB after each offset, with
 * DEPTH in flight. The devices take turns in short windows, so other programs of the machine disturb both alike. Prints the median
 * window, and the fastest tenth, which other programs disturb least. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <linux/aio_abi.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

enum { SIZE = 4096, BLOCKS = 8192, MOST = 128 };
static int requests, flushes;
static aio_context_t context;
static char *buffer;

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
		.aio_nbytes = SIZE, .aio_offset = offset + random() % BLOCKS * SIZE };
	if (syscall(SYS_io_submit, context, 1, &one) != 1)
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
		int n = syscall(SYS_io_getevents, context, 1, MOST, events, 0);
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

int main(int n, char **v)
{
	if (n < 8)
		return 2;
	int op = strcmp(v[5], "read") ? IOCB_CMD_PWRITE : IOCB_CMD_PREAD, depth = atoi(v[6]), windows = atoi(v[7]);
	requests = depth > 32 ? 2 * depth : 64, flushes = !strcmp(v[5], "flush");
	int fd[2] = { open(v[1], O_RDWR | O_DIRECT), open(v[3], O_RDWR | O_DIRECT) };
	long offset[2] = { atol(v[2]), atol(v[4]) };
	double *speed[2] = { calloc(windows, sizeof(double)), calloc(windows, sizeof(double)) };
	if (fd[0] < 0 || fd[1] < 0 || depth > MOST || posix_memalign((void **)&buffer, SIZE, MOST * SIZE) || syscall(SYS_io_setup, MOST, &context))
		return perror("compare"), 1;
	for (int w = 0; w < windows; w++)
		for (int turn = 0; turn < 2; turn++) {
			int which = (w + turn) % 2;
			speed[which][w] = window(fd[which], offset[which], op, depth);
		}
	for (int i = 0; i < 2; i++)
		qsort(speed[i], windows, sizeof(double), order);
	printf("%s, depth %d:", v[5], depth);
	for (int i = 0; i < 2; i++) {
		int at = windows * (i ? 9 : 5) / 10;
		printf(" %s %.0f and %.0f per second, ratio %.3f%s", i ? "fastest tenth" : "median", speed[0][at], speed[1][at],
			speed[1][at] / speed[0][at], i ? "\n" : ";");
	}
	return 0;
}
