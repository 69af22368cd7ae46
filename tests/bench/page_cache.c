/* Preloaded into a node, it models a small page cache in front of a slow disk. The bytes still come from the system; the model
 * decides only how long a read waits, and counts. README.md has its rules. Needs Linux on x86-64.
 *   PAGE_CACHE_PAGES=N    pages of 4 kB that the cache holds
 *   PAGE_CACHE_PANEL=FILE a file with a `Panel`, which beyond_memory.py maps too */
#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

#ifndef __x86_64__
#error "the trap of system calls knows only the registers of x86-64"
#endif

/* One disk read fetches up to RUN_PAGES adjacent pages, and the disk serves QUEUE_DEPTH reads at once. */
enum { PAGE = 4096, RUN_PAGES = 32, QUEUE_DEPTH = 64, DESCRIPTORS = 4096, SECOND = 1000000000 };

typedef struct {
    /* Set from outside: the time of a disk read. */
    atomic_long read_nanos;
    atomic_long disk_reads;
    /* The disk reads for which a thread of the runtime has waited. */
    atomic_long runtime_reads;
    /* Bytes from all sockets. They show how far a refill has come. */
    atomic_long received_bytes;
} Panel;

/* The place of one page in the cache. */
typedef struct Frame {
    ino_t file;
    long page;
    /* When the disk delivers the page. */
    long arrival;
    bool is_referenced;
    struct Frame *next_in_bucket;
} Frame;

static Panel *panel;
/* Guards the cache and the disk's queue. */
static pthread_mutex_t model = PTHREAD_MUTEX_INITIALIZER;
static Frame *frames, **buckets;
static long frame_count, clock_hand;
/* When each of the last QUEUE_DEPTH reads ends. */
static long queue[QUEUE_DEPTH], queued;
/* The file for which each descriptor has turned read-ahead off. */
static _Atomic ino_t without_read_ahead[DESCRIPTORS];
/* Tokio gives its workers and its blocking threads one name, but only the workers poll the sockets. */
static _Thread_local bool is_runtime_thread __attribute__((tls_model("initial-exec")));

static long now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * SECOND + time.tv_nsec;
}

/* The link that points to the frame of this page, or the end of its bucket. */
static Frame **link_to(ino_t file, long page) {
    Frame **link = &buckets[(file * 7919 + page) % frame_count];
    while (*link && ((*link)->file != file || (*link)->page != page)) link = &(*link)->next_in_bucket;
    return link;
}

/* Evicts a page by the CLOCK algorithm, and gives its frame to this one. */
static void insert(ino_t file, long page, long arrival) {
    Frame *frame;
    while ((frame = &frames[clock_hand++ % frame_count])->is_referenced) frame->is_referenced = false;
    if (frame->file) *link_to(frame->file, frame->page) = frame->next_in_bucket;
    *frame = (Frame){.file = file, .page = page, .arrival = arrival};
    *link_to(file, page) = frame;
}

/* Queues a disk read, and returns when it ends. */
static long queue_read(void) {
    long *place = &queue[queued++ % QUEUE_DEPTH], time = now();
    panel->disk_reads++;
    return *place = (*place > time ? *place : time) + panel->read_nanos;
}

/* The pages from `first` to before `end` of a file. */
typedef struct {
    ino_t file;
    long first, end;
} Pages;

/* The pages with these bytes. There are none behind the end of the file, or if it is no regular file. */
static Pages pages_of(int descriptor, off_t offset, size_t bytes) {
    struct stat found;
    if (!panel || !bytes || fstat(descriptor, &found) || !S_ISREG(found.st_mode) || offset >= found.st_size) return (Pages){0};
    off_t end = bytes < (size_t)(found.st_size - offset) ? offset + (off_t)bytes : found.st_size;
    return (Pages){found.st_ino, offset / PAGE, (end + PAGE - 1) / PAGE};
}

/* Begins to read the pages that the cache lacks. Returns the number of disk reads. */
static long fetch(Pages pages) {
    long reads = 0, run = 0, arrival = 0;
    for (long page = pages.first; page < pages.end; page++) {
        if (*link_to(pages.file, page)) {
            run = 0;
            continue;
        }
        if (run++ % RUN_PAGES == 0) arrival = queue_read(), reads++;
        insert(pages.file, page, arrival);
    }
    return reads;
}

/* Marks the pages as used. Returns when the last one arrives, or -1 if one is neither cached nor on its way. */
static long use(Pages pages) {
    long last = 0;
    for (long page = pages.first; page < pages.end; page++) {
        Frame *frame = *link_to(pages.file, page);
        if (!frame) return -1;
        frame->is_referenced = true;
        if (frame->arrival > last) last = frame->arrival;
    }
    return last;
}

static void wait_for_disk(int descriptor, off_t offset, size_t bytes) {
    Pages pages = pages_of(descriptor, offset, bytes), ahead = pages;
    if (!pages.file) return;
    if (descriptor >= DESCRIPTORS || without_read_ahead[descriptor] != pages.file)
        ahead = pages_of(descriptor, offset, bytes > RUN_PAGES * PAGE ? bytes : (RUN_PAGES - 1) * PAGE);
    pthread_mutex_lock(&model);
    long arrival = use(pages), reads = 0;
    if (arrival < 0) {
        /* A miss right behind a cached page looks like a sequential read. */
        bool is_sequential = pages.first > 0 && *link_to(pages.file, pages.first - 1);
        reads = fetch(is_sequential && ahead.end > pages.end ? ahead : pages);
        arrival = queue[(queued - 1) % QUEUE_DEPTH];
    }
    pthread_mutex_unlock(&model);
    if (!reads && arrival <= now()) return;
    /* It counts too if another thread has begun the read. */
    if (is_runtime_thread) panel->runtime_reads += reads ? reads : 1;
    struct timespec until = {arrival / SECOND, arrival % SECOND};
    while (arrival > now()) clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &until, NULL);
}

ssize_t pread64(int descriptor, void *out, size_t bytes, off64_t offset) {
    wait_for_disk(descriptor, offset, bytes);
    return syscall(SYS_pread64, descriptor, out, bytes, offset);
}

ssize_t pwrite64(int descriptor, const void *from, size_t bytes, off64_t offset) {
    ssize_t written = syscall(SYS_pwrite64, descriptor, from, bytes, offset);
    if (written <= 0) return written;
    Pages pages = pages_of(descriptor, offset, written);
    pthread_mutex_lock(&model);
    for (long page = pages.first; page < pages.end; page++)
        if (!*link_to(pages.file, page)) insert(pages.file, page, 0);
    pthread_mutex_unlock(&model);
    return written;
}

int epoll_wait(int poll, struct epoll_event *events, int events_max, int timeout) {
    is_runtime_thread = true;
    return epoll_pwait(poll, events, events_max, timeout, NULL);
}

ssize_t recv(int socket, void *out, size_t bytes, int flags) {
    ssize_t received = recvfrom(socket, out, bytes, flags, NULL, NULL);
    if (panel && received > 0) panel->received_bytes += received;
    return received;
}

/* The result of preadv2, with an error as the kernel gives it. */
static long read_vectors(int descriptor, const struct iovec *parts, int count, off_t offset, int flags) {
    size_t bytes = 0;
    for (int part = 0; part < count; part++) bytes += parts[part].iov_len;
    if (flags & RWF_NOWAIT) {
        Pages pages = pages_of(descriptor, offset, bytes);
        pthread_mutex_lock(&model);
        long arrival = use(pages);
        pthread_mutex_unlock(&model);
        if (arrival < 0 || arrival > now()) return -EAGAIN;
    } else {
        wait_for_disk(descriptor, offset, bytes);
    }
    ssize_t result = preadv(descriptor, parts, count, offset);
    return result < 0 ? -errno : result;
}

/* Takes the place of posix_fadvise. A length of zero means the rest of the file. */
static void advise(int descriptor, off_t offset, size_t bytes, int advice) {
    struct stat found;
    if (advice == POSIX_FADV_WILLNEED) {
        Pages pages = pages_of(descriptor, offset, bytes ? bytes : (size_t)-1);
        pthread_mutex_lock(&model);
        fetch(pages);
        pthread_mutex_unlock(&model);
    } else if (advice == POSIX_FADV_RANDOM && descriptor < DESCRIPTORS && !fstat(descriptor, &found)) {
        without_read_ahead[descriptor] = found.st_ino;
    }
}

/* The node makes these two calls without libc, so a seccomp filter turns them into signals. The lock is safe in this handler,
 * since the signal comes only from such a call, and no holder of the lock makes one. */
static void on_system_call(int number, siginfo_t *call, void *context) {
    (void)number;
    greg_t *registers = ((ucontext_t *)context)->uc_mcontext.gregs;
    int descriptor = registers[REG_RDI], callers_errno = errno;
    if (call->si_syscall == SYS_preadv2) {
        const struct iovec *parts = (void *)registers[REG_RSI];
        registers[REG_RAX] = read_vectors(descriptor, parts, registers[REG_RDX], registers[REG_R10], registers[REG_R9]);
    } else {
        advise(descriptor, registers[REG_RSI], registers[REG_RDX], registers[REG_R10]);
        registers[REG_RAX] = 0;
    }
    errno = callers_errno;
}

__attribute__((constructor)) static void install(void) {
    const char *pages = getenv("PAGE_CACHE_PAGES"), *path = getenv("PAGE_CACHE_PANEL");
    if (!pages || !path || (frame_count = atol(pages)) <= 0) errx(2, "PAGE_CACHE_PAGES and PAGE_CACHE_PANEL must be set");
    frames = calloc(frame_count, sizeof *frames);
    buckets = calloc(frame_count, sizeof *buckets);
    int file = open(path, O_RDWR | O_CLOEXEC);
    Panel *mapped = mmap(NULL, sizeof(Panel), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (!frames || !buckets || mapped == MAP_FAILED) err(1, "cannot set up the page cache of %s", path);
    close(file);
    panel = mapped;

    struct sigaction handler = {.sa_sigaction = on_system_call, .sa_flags = SA_SIGINFO};
    struct sock_filter steps[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_preadv2, 2, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fadvise64, 1, 0),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_TRAP),
    };
    struct sock_fprog filter = {sizeof steps / sizeof *steps, steps};
    sigaction(SIGSYS, &handler, NULL);
    prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0);
    if (syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, 0, &filter)) err(1, "cannot trap system calls");
}
