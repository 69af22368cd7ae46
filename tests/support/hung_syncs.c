// Preloaded into a node, it makes the disk hang: while the file $HUNG_SYNCS exists, no sync returns. Each sync that has to wait
// adds a line to that file, which shows that the fault has struck.
#include <fcntl.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static void hang(void) {
    const char *order = getenv("HUNG_SYNCS");
    int file = open(order, O_WRONLY | O_APPEND | O_CLOEXEC);
    if (file < 0) return;
    if (write(file, "sync\n", 5) != 5) abort();
    close(file);
    while (access(order, F_OK) == 0) usleep(10000);
}

int fsync(int fd) {
    hang();
    return syscall(SYS_fsync, fd);
}

int fdatasync(int fd) {
    hang();
    return syscall(SYS_fdatasync, fd);
}
