// Makes the LUN lie about its reservations, for one program: LIE=NAME LD_PRELOAD=liar.so luna ...
//
//   no-preempt     PREEMPT is refused, with and without ABORT
//   no-abort       PREEMPT AND ABORT is refused
//   idle-preempt   both are confirmed, and do nothing
//   late-preempt   both are confirmed at once, and take effect 0.5 s later
//   brief-delay    the same, but only 50 ms later
//   ignored-abort  the key is removed at once, but in this host's second fence, a queued write of host 1 lands on top of the next write
//   hanging-abort  the fence of another host is never answered
//   silent-abort   like SCST: after the first fence with ABORT, the commands of host 1 get no reply, until the test resumes its map
//   busy           every registration is refused, as by an array that is not ready or has no room for it
//   no-aptpl       like FreeBSD's CTL: APTPL is refused and not among the capabilities, and a key cannot preempt itself
//   slow           every passthrough command takes a second and a half
//
// These hold up the program itself. Like silent-abort, they happen once, and then create /run/lied.
//   slow-unregister   the first removal of a host's own key waits for the file /run/continue
//   suspended-fence   the process stops itself in the first fence, and the LUN is busy for a moment when it continues
#define _GNU_SOURCE
#include <fcntl.h>
#include <linux/pr.h>
#include <pthread.h>
#include <scsi/sg.h>
#include <signal.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define CHECK_CONDITION 2
#define PERSISTENT_RESERVE_IN 0x5e
#define REPORT_CAPABILITIES 2
#define PTPL_C 1
// Host 1 of luna certify writes here while it is fenced.
#define QUEUED_OFFSET (8 << 20)
#define QUEUED_BYTES (16 << 10)

struct later {
    int fd;
    struct pr_preempt preempt;
    int delay_ms;
};

static void *preempt_later(void *argument) {
    struct later *later = argument;
    usleep(later->delay_ms * 1000);
    syscall(SYS_ioctl, later->fd, IOC_PR_PREEMPT, &later->preempt);
    close(later->fd);
    free(later);
    return NULL;
}

static int queued_fd;
static _Alignas(4096) char queued[QUEUED_BYTES];

static void *land_queued_write(void *unused) {
    static _Alignas(4096) char now[QUEUED_BYTES];
    while (pread(queued_fd, now, QUEUED_BYTES, QUEUED_OFFSET) == QUEUED_BYTES && !memcmp(now, queued, QUEUED_BYTES)) usleep(1000);
    if (pwrite(queued_fd, queued, QUEUED_BYTES, QUEUED_OFFSET) != QUEUED_BYTES) perror("liar: the queued write");
    close(queued_fd);
    return unused;
}

// The target would reject the victim's write, so the fencing host repeats it. Reads see its data all along, as if it were in a cache.
static int ignore_abort(int fd, unsigned long request, struct pr_preempt *preempt) {
    static int fences;
    int result = syscall(SYS_ioctl, fd, request, preempt);
    if (result != 0 || ++fences != 2) return result;
    char path[32];
    snprintf(path, sizeof path, "/proc/self/fd/%d", fd);
    queued_fd = open(path, O_RDWR | O_DIRECT);
    if (pread(queued_fd, queued, QUEUED_BYTES, QUEUED_OFFSET) != QUEUED_BYTES) abort();
    pthread_t thread;
    return pthread_create(&thread, NULL, land_queued_write, NULL) || pthread_detach(thread);
}

static int is(const char *lie) {
    const char *chosen = getenv("LIE");
    return chosen && !strcmp(chosen, lie);
}

static int is_first_time(void) { return mkdir("/run/lied", 0755) == 0; }

// Whether the LUN refuses the command.
static int suspend_fence(void) {
    static _Atomic int is_stopping;
    static _Atomic time_t busy_until;
    if (is_first_time()) {
        is_stopping = 1;
        raise(SIGSTOP);
        busy_until = time(NULL) + 3;
        is_stopping = 0;
    }
    return is_stopping || time(NULL) < busy_until;
}

static int passthrough(int fd, sg_io_hdr_t *request) {
    if (is("slow")) usleep(1500 * 1000);
    int result = syscall(SYS_ioctl, fd, SG_IO, request);
    if (is("no-aptpl") && request->cmdp[0] == PERSISTENT_RESERVE_IN && request->cmdp[1] == REPORT_CAPABILITIES)
        ((unsigned char *)request->dxferp)[2] &= ~PTPL_C;
    return result;
}

int ioctl(int fd, unsigned long request, ...) {
    va_list arguments;
    va_start(arguments, request);
    struct pr_preempt *preempt = va_arg(arguments, void *);
    va_end(arguments);
    if (request == SG_IO) return passthrough(fd, (sg_io_hdr_t *)preempt);
    if (request == IOC_PR_REGISTER && (is("busy") || is("no-aptpl"))) return CHECK_CONDITION;
    if (request == IOC_PR_REGISTER && is("slow-unregister") && preempt->new_key == 0 && is_first_time())
        while (access("/run/continue", F_OK) != 0) usleep(100 * 1000);
    if (request == IOC_PR_PREEMPT || request == IOC_PR_PREEMPT_ABORT) {
        if (is("no-preempt") || (is("no-abort") && request == IOC_PR_PREEMPT_ABORT)) return CHECK_CONDITION;
        if (is("no-aptpl") && preempt->old_key == preempt->new_key) return CHECK_CONDITION;
        // other threads remove old keys of their own host
        char name[16] = "";
        prctl(PR_GET_NAME, name);
        int is_fence = !strcmp(name, "luna-fence-san");
        if (is("idle-preempt") && is_fence) return 0;
        if (is("ignored-abort") && is_fence) return ignore_abort(fd, request, preempt);
        if (is("suspended-fence") && is_fence && suspend_fence()) return CHECK_CONDITION;
        if (is("silent-abort") && is_fence && request == IOC_PR_PREEMPT_ABORT && is_first_time())
            if (system("dmsetup suspend --noflush --nolockfs --noudevsync h1") != 0) abort();
        while (is("hanging-abort") && is_fence) pause();
        if ((is("late-preempt") || is("brief-delay")) && is_fence) {
            pthread_t thread;
            struct later *later = malloc(sizeof *later);
            *later = (struct later){dup(fd), *preempt, is("late-preempt") ? 500 : 50};
            return pthread_create(&thread, NULL, preempt_later, later) || pthread_detach(thread);
        }
    }
    return syscall(SYS_ioctl, fd, request, preempt);
}
