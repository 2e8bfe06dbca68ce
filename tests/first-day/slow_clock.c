// Preloaded into QEMU, this divides the rate of the monotonic clock by SLOWDOWN. An emulated host is then fast enough for the default
// timeouts of systemd, iSCSI and Luna. QEMU's -icount cannot do this for a cluster, because each host's clock would follow its own load.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <time.h>

#ifndef SLOWDOWN
#define SLOWDOWN 1
#endif
#define NANOS_PER_SECOND 1000000000LL
#define NEXT(function) \
    static __typeof__(function) *next; \
    if (!next) next = dlsym(RTLD_NEXT, #function)

static struct timespec scaled(const struct timespec *time, int numerator, int denominator) {
    long long nanos = (time->tv_sec * NANOS_PER_SECOND + time->tv_nsec) / denominator * numerator;
    return (struct timespec){.tv_sec = nanos / NANOS_PER_SECOND, .tv_nsec = nanos % NANOS_PER_SECOND};
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    NEXT(clock_gettime);
    int result = next(clock, now);
    if (result == 0 && clock == CLOCK_MONOTONIC) *now = scaled(now, 1, SLOWDOWN);
    return result;
}

// Without the next two functions, QEMU would wake up too early, and then spin.
int ppoll(struct pollfd *descriptors, nfds_t count, const struct timespec *timeout, const sigset_t *signals) {
    NEXT(ppoll);
    if (!timeout) return next(descriptors, count, NULL, signals);
    struct timespec real_timeout = scaled(timeout, SLOWDOWN, 1);
    return next(descriptors, count, &real_timeout, signals);
}

int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *deadline) {
    NEXT(pthread_cond_timedwait);
    struct timespec real_deadline = scaled(deadline, SLOWDOWN, 1);
    return next(condition, mutex, &real_deadline);
}
