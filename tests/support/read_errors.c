// Preloaded into a node, it fails reads with EIO. $READ_ERRORS is a folder: while it has a file with the name of a data
// file, all reads of that data file fail. With ".once" behind the name, one read fails and removes that file.
#include <errno.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

static int fails(int fd) {
    char link[64], path[PATH_MAX] = {0}, order[2 * PATH_MAX];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    if (readlink(link, path, sizeof path - 1) <= 0 || path[0] != '/') return 0;
    snprintf(order, sizeof order - sizeof ".once", "%s%s", getenv("READ_ERRORS"), strrchr(path, '/'));
    return access(order, F_OK) == 0 || unlink(strcat(order, ".once")) == 0;
}

ssize_t pread64(int fd, void *out, size_t bytes, off_t at) {
    if (!fails(fd)) return syscall(SYS_pread64, fd, out, bytes, at);
    errno = EIO;
    return -1;
}
