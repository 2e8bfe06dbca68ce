// Makes the LUN lie about its reservations, for one program: LIE=NAME LD_PRELOAD=liar.so luna ...
//
//   no-preempt     PREEMPT is refused, with and without ABORT
//   no-abort       PREEMPT AND ABORT is refused
//   idle-preempt   both are confirmed, and do nothing
//   late-preempt   both are confirmed at once, and take effect 0.9 s later, just within the second for which certify watches
//   hanging-abort  the fence of another host is never answered
//   busy           every registration is refused, as by an array that is not ready or has no room for it
//   no-aptpl       like FreeBSD's CTL: APTPL is refused and not among the capabilities, and a key cannot preempt itself
//   slow           every passthrough command takes a second and a half
#define _GNU_SOURCE
#include <linux/pr.h>
#include <pthread.h>
#include <scsi/sg.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

#define CHECK_CONDITION 2
#define PERSISTENT_RESERVE_IN 0x5e
#define REPORT_CAPABILITIES 2
#define PTPL_C 1

struct later {
    int fd;
    struct pr_preempt preempt;
};

static void *preempt_later(void *argument) {
    struct later *later = argument;
    usleep(900 * 1000);
    syscall(SYS_ioctl, later->fd, IOC_PR_PREEMPT, &later->preempt);
    close(later->fd);
    free(later);
    return NULL;
}

static int is(const char *lie) {
    const char *chosen = getenv("LIE");
    return chosen && !strcmp(chosen, lie);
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
    if (request == IOC_PR_PREEMPT || request == IOC_PR_PREEMPT_ABORT) {
        if (is("no-preempt") || (is("no-abort") && request == IOC_PR_PREEMPT_ABORT)) return CHECK_CONDITION;
        if (is("no-aptpl") && preempt->old_key == preempt->new_key) return CHECK_CONDITION;
        // other threads remove old keys of their own host
        char name[16] = "";
        prctl(PR_GET_NAME, name);
        int is_fence = !strcmp(name, "luna-fence-san");
        if (is("idle-preempt") && is_fence) return 0;
        while (is("hanging-abort") && is_fence) pause();
        if (is("late-preempt") && is_fence) {
            pthread_t thread;
            struct later *later = malloc(sizeof *later);
            *later = (struct later){dup(fd), *preempt};
            return pthread_create(&thread, NULL, preempt_later, later) || pthread_detach(thread);
        }
    }
    return syscall(SYS_ioctl, fd, request, preempt);
}
