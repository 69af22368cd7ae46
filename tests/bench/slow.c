/* Runs a command whose syncs each take longer. Its other system calls keep their speed, which they do not under strace:
 * that stops a thread at every call until its first sync. A preloaded library would miss the calls of Go. Needs Linux 5.19.
 *   slow MILLISECONDS COMMAND... */
#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <pthread.h>
#include <signal.h>
#include <stddef.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

/* Syncs that can be delayed at once. */
enum { THREADS = 8 };

static int listener, milliseconds;
/* A sync would wake all threads that listen. */
static pthread_mutex_t listening = PTHREAD_MUTEX_INITIALIZER;

static void *delay_syncs(void *unused) {
    for (;;) {
        struct seccomp_notif sync = {0};
        pthread_mutex_lock(&listening);
        int has_sync = ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &sync) == 0;
        /* A signal may take a sync back, and the kernel then begins it again. */
        if (!has_sync && errno != ENOENT && errno != EINTR) err(1, "cannot wait for a sync");
        pthread_mutex_unlock(&listening);
        if (!has_sync) continue;
        usleep(1000 * milliseconds);
        struct seccomp_notif_resp go_on = {.id = sync.id, .flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE};
        ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &go_on);
    }
    return unused;
}

int main(int count, char **words) {
    if (count < 3 || (milliseconds = atoi(words[1])) <= 0) errx(2, "usage: slow MILLISECONDS COMMAND...");
    struct sock_filter steps[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fsync, 2, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fdatasync, 1, 0),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF),
    };
    struct sock_fprog filter = {sizeof steps / sizeof *steps, steps};
    prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0);
    int flags = SECCOMP_FILTER_FLAG_NEW_LISTENER | SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;
    if ((listener = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags, &filter)) < 0) err(1, "cannot listen for syncs");
    /* The command keeps the pid, by which it is measured and stopped. The child ends with it. */
    pid_t command = getpid(), child = fork();
    if (child != 0) {
        if (child > 0) execvp(words[2], words + 2);
        err(1, "cannot start %s", words[2]);
    }
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    if (getppid() != command) return 0;
    pthread_t thread;
    for (int nth = 1; nth < THREADS; nth++) pthread_create(&thread, NULL, delay_syncs, NULL);
    delay_syncs(NULL);
}
