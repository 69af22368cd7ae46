/* madsim replaces some functions of libc, and asks dlsym for the real ones. A static program has no dynamic linker to ask, so
 * static.sh links this in place of dlsym (--wrap). glibc's archive has each of these functions under a second name. */
#include <string.h>

#define REAL(public, internal) { extern void internal(void); if (!strcmp(name, #public)) return internal; }

void *__wrap_dlsym(void *handle, const char *name) {
    (void)handle;
    REAL(clock_gettime, __clock_gettime)
    REAL(gethostname, __gethostname)
    REAL(getrandom, __getrandom)
    REAL(gettimeofday, __gettimeofday)
    REAL(pthread_attr_init, __pthread_attr_init)
    REAL(sched_getaffinity, __sched_getaffinity_new)
    REAL(sysconf, __sysconf)
    return 0;
}
