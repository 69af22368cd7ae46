/* Each sync of a file takes SYNC_MS milliseconds longer: bench.sh loads this before the C library (LD_PRELOAD). */
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static void wait_longer(void) { usleep(1000 * atoi(getenv("SYNC_MS"))); }

int fdatasync(int fd) {
    wait_longer();
    return syscall(SYS_fdatasync, fd);
}

int fsync(int fd) {
    wait_longer();
    return syscall(SYS_fsync, fd);
}
