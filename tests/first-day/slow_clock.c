// Preloaded into each QEMU of a cluster, this gives all of them one monotonic clock, which runs SLOWDOWN times slower than real time, and
// stands still while none of them gets a CPU. The default timeouts of systemd, iSCSI and Luna then hold even on a busy host. QEMU's -icount
// cannot do this for a cluster, because each guest's clock would follow its own load.
//
// The file that $SLOW_CLOCK names holds a struct shared_clock, and starts as zeroes.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

#ifndef SLOWDOWN
#define SLOWDOWN 1
#endif
#define NANOS_PER_SECOND 1000000000LL
// A longer time between two readings of the clock counts as this long. An idle QEMU wakes up often enough to lose nothing.
#define MAX_GAP_NANOS 4000000LL

struct shared_clock {
    _Atomic long long counted_nanos;
    _Atomic long long last_reading_nanos;
};

static struct shared_clock *shared;
static __typeof__(clock_gettime) *real_clock_gettime;
static __typeof__(ppoll) *real_ppoll;
static __typeof__(pthread_cond_timedwait) *real_cond_timedwait;

// The constructors of other libraries may read the clock before this one has run.
__attribute__((constructor)) static void attach(void) {
    if (shared) return;
    real_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    real_ppoll = dlsym(RTLD_NEXT, "ppoll");
    real_cond_timedwait = dlsym(RTLD_NEXT, "pthread_cond_timedwait");
    const char *path = getenv("SLOW_CLOCK");
    int file = path ? open(path, O_RDWR) : -1;
    if (file < 0) abort();
    shared = mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (shared == MAP_FAILED) abort();
    close(file);
}

static long long to_nanos(const struct timespec *time) { return time->tv_sec * NANOS_PER_SECOND + time->tv_nsec; }

static struct timespec from_nanos(long long nanos) {
    return (struct timespec){.tv_sec = nanos / NANOS_PER_SECOND, .tv_nsec = nanos % NANOS_PER_SECOND};
}

static long long real_nanos(void) {
    struct timespec now;
    real_clock_gettime(CLOCK_MONOTONIC, &now);
    return to_nanos(&now);
}

static long long slow_nanos(void) {
    long long now = real_nanos();
    long long last = shared->last_reading_nanos;
    while (last < now && !atomic_compare_exchange_weak(&shared->last_reading_nanos, &last, now)) {}
    if (last < now) shared->counted_nanos += now - last < MAX_GAP_NANOS ? now - last : MAX_GAP_NANOS;
    return shared->counted_nanos / SLOWDOWN;
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    attach();
    if (clock != CLOCK_MONOTONIC) return real_clock_gettime(clock, now);
    *now = from_nanos(slow_nanos());
    return 0;
}

// QEMU's event loops compute their timeout anew when they wake up early.
int ppoll(struct pollfd *descriptors, nfds_t count, const struct timespec *timeout, const sigset_t *signals) {
    if (!timeout) return real_ppoll(descriptors, count, NULL, signals);
    long long nanos = to_nanos(timeout);
    struct timespec real_timeout = from_nanos(nanos < MAX_GAP_NANOS / SLOWDOWN ? nanos * SLOWDOWN : MAX_GAP_NANOS);
    return real_ppoll(descriptors, count, &real_timeout, signals);
}

// QEMU's condition variables use the monotonic clock.
int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *deadline) {
    long long remaining = to_nanos(deadline) - slow_nanos();
    struct timespec real_deadline = from_nanos(real_nanos() + (remaining > 0 ? remaining * SLOWDOWN : 0));
    return real_cond_timedwait(condition, mutex, &real_deadline);
}
