/* A guest program that writes: `load write FILE STATE [PAUSE_MS]` runs until it is killed; then `load check FILE STATE` checks, on any host.
 * It writes growing numbers to 4 KiB blocks of FILE, with O_DIRECT, one write at a time. For each block, STATE (in memory) contains the last
 * number that was started and the last one that completed. The disk must have one of the two. A failed write ends the program.
 * `load write-sync` adds O_DSYNC. Without it, a crash of the host may lose the last writes that allocated space or extended the file. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

enum { BLOCKS = 1024, SIZE = 4096 };
struct state { unsigned long total, longest_ms, error, pad; struct { unsigned long begun, done; } block[BLOCKS]; };

static unsigned long now_ms(void)
{
	struct timespec t;
	clock_gettime(CLOCK_MONOTONIC, &t);
	return t.tv_sec * 1000UL + t.tv_nsec / 1000000;
}

int main(int n, char **v)
{
	if (n < 4)
		return 2;
	int syncs = !strcmp(v[1], "write-sync"), writes = syncs || !strcmp(v[1], "write"), pause = n > 4 ? atoi(v[4]) : 0;
	int fd = open(v[2], O_RDWR | O_DIRECT | (writes ? O_CREAT : 0) | (syncs ? O_DSYNC : 0), 0644), sd = open(v[3], O_RDWR | O_CREAT, 0644);
	if (fd < 0 || sd < 0 || ftruncate(sd, sizeof(struct state)))
		return perror(v[2]), 1;
	struct state *s = mmap(0, sizeof *s, PROT_READ | PROT_WRITE, MAP_SHARED, sd, 0);
	unsigned long *b;
	if (s == MAP_FAILED || posix_memalign((void **)&b, SIZE, SIZE))
		return 2;
	if (!writes) {
		int bad = 0;
		if (!s->total)
			return puts("no write was acknowledged, so there is nothing to check"), 1;
		for (long i = 0; i < BLOCKS; i++) {
			if (!s->block[i].done)
				continue;
			errno = ENODATA;
			if (pread(fd, b, SIZE, i * SIZE) != SIZE)
				return printf("block %ld, acknowledged %lu: %s\n", i, s->block[i].done, strerror(errno)), 1;
			for (int w = 0; w < SIZE / 8; w++)
				if (b[w] != s->block[i].done && b[w] != s->block[i].begun) {
					printf("block %ld has %lu, acknowledged %lu, begun %lu\n", i, b[w], s->block[i].done, s->block[i].begun);
					bad = 1;
					break;
				}
		}
		printf("%lu writes, longest %lu ms\n", s->total, s->longest_ms);
		return bad;
	}
	for (unsigned long k = s->total + 1;; k++) {
		long i = k * 7 % BLOCKS;
		for (int w = 0; w < SIZE / 8; w++)
			b[w] = k;
		s->block[i].begun = k;
		unsigned long t = now_ms();
		if (pwrite(fd, b, SIZE, i * SIZE) != SIZE) {
			s->error = errno;
			fprintf(stderr, "%s: %s after %lu ms\n", v[2], strerror(errno), now_ms() - t);
			return 1;
		}
		s->block[i].done = s->total = k;
		t = now_ms() - t;
		if (t > s->longest_ms)
			s->longest_ms = t;
		if (pause)
			usleep(pause * 1000);
	}
}
