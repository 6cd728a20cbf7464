// slow_disk MICROSECONDS GAP PROGRAM [ARGUMENT]...
//
// Runs a program whose syncs take this time, and write nothing. Concurrent syncs overlap, as on a network disk,
// but they begin at least GAP microseconds apart.
//
// A seccomp filter passes the syncs to a child process, which answers them; see seccomp_unotify(2). That needs
// Linux 5.19. LD_PRELOAD would not work for etcd, because Go makes system calls without the C library.

#define _GNU_SOURCE
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <signal.h>
#include <stddef.h>
#include <sys/ioctl.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "delay.h"

// Returns a descriptor that receives the syncs of this process and its children.
static int intercept_syncs(void) {
    struct sock_filter filter[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        // A match jumps to the last instruction.
        BPF_JUMP(BPF_JMP | BPF_JEQ, SYS_fsync, 2, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ, SYS_fdatasync, 1, 0),
        BPF_STMT(BPF_RET, SECCOMP_RET_ALLOW),
        BPF_STMT(BPF_RET, SECCOMP_RET_USER_NOTIF),
    };
    struct sock_fprog program = {.len = sizeof filter / sizeof *filter, .filter = filter};
    // This permits a filter without root.
    prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0);
    // Without the second flag, each signal would restart a sync, and Go preempts its threads with signals.
    int flags = SECCOMP_FILTER_FLAG_NEW_LISTENER | SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;
    int syncs = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags, &program);
    if (syncs < 0) err(1, "seccomp (needs Linux 5.19 or later)");
    return syncs;
}

static _Noreturn void answer_syncs(int syncs, int64_t gap_us) {
    struct queue pending = {.gap_us = gap_us};
    for (;;) {
        struct seccomp_notif sync = {0};
        // The call fails if a signal has interrupted the sync meanwhile. The program then repeats the sync.
        if (wait_for_input(&pending, syncs) && ioctl(syncs, SECCOMP_IOCTL_NOTIF_RECV, &sync) == 0) {
            struct seccomp_notif_resp success = {.id = sync.id};
            push(&pending, &success, sizeof success);
        }
        for (struct item *item; (item = pop_due(&pending)); free(item)) {
            ioctl(syncs, SECCOMP_IOCTL_NOTIF_SEND, item->bytes);
        }
    }
}

int main(int argc, char **argv) {
    if (argc < 4) errx(2, "usage: slow_disk MICROSECONDS GAP PROGRAM [ARGUMENT]...");
    int syncs = intercept_syncs();
    pid_t program = getpid();
    pid_t child = fork();
    if (child < 0) err(1, "fork");
    if (child > 0) {
        // The program keeps this process id, so that the caller can measure and kill it.
        execvp(argv[3], argv + 3);
        err(1, "%s", argv[3]);
    }

    prctl(PR_SET_PDEATHSIG, SIGKILL);
    // No signal comes if the program has already ended.
    if (getppid() != program) return 0;
    set_delay(argv[1]);
    answer_syncs(syncs, atoll(argv[2]));
}
