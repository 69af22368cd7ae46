/* Preloaded into a process, it advances the wall clock by as many days as the file in CLOCK_SHIFT_FILE has bytes. */
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    int status = syscall(SYS_clock_gettime, clock, time);
    const char *path = getenv("CLOCK_SHIFT_FILE");
    struct stat file;
    if (status == 0 && clock == CLOCK_REALTIME && path && stat(path, &file) == 0) time->tv_sec += file.st_size * 86400;
    return status;
}
