/* The load program of the benchmarks. It shares the cores with the stores, so it must take little of them.
 *   client FLOORS OP KEYS CALLERS SECONDS PORT...
 * OP is set, get, mixed (half and half) or scan. With `skewed-` before it, half of the requests go to a thousandth of the keys.
 * `load` writes each key once, and `age` writes as many random keys. The second key of txn-one is in the same half of the keys
 * as the first, and that of txn-two in the other half. txn-hot is as txn-two, and its first key is always 0.
 * `update` is for gRPC. It writes as the API server of Kubernetes does, on the condition of the key's revision, beside one watcher of all
 * keys. It reads each key first, before its time counts. An update without an event counts as wrong.
 * With KNOWS_REVISIONS=1 in the environment it reads nothing first, which is right if only `load` and `update` have written, by gRPC.
 * `list` is for gRPC too. It is a scan whose range has ten times as many keys as its limit.
 * The file FLOORS keeps the lowest stamp that each key may have, so that a later run notices a write that was lost, and its revision.
 * Each caller has a connection of its own. With CONNECTIONS=N in the environment they share so many, which HTTP cannot.
 * With RATE=N in the environment the loop is open: N requests are due each second, and their time counts from then.
 * SIGUSR1 ends the test before its SECONDS are over.
 * It prints the number of answers, the right ones a second, p50 and p99 in ms, and how many were wrong or never came. */
#include "client.h"

#include <arpa/inet.h>
#include <fcntl.h>
#include <netinet/tcp.h>
#include <signal.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <time.h>

enum { SCAN_ROWS = 100, PRIME = 7919, ANSWERS_MAX = 1 << 24, EVENTS_MAX = 256 };
/* Seconds for the requests that are open at the end. */
enum { PATIENCE = 10 };

char values[VALUES][VALUE_BYTES + 1];
static const char *op;
static long keys, sent, answered, wrong, right_in_time;
static double began, end, open_rate;
static long *floors, *revisions, last_stamp;
long watched_events;
/* The sets of each key that are under way, and the stamp of the first one since there was none. Those may happen in any order. */
static struct { long count, since; } *overlaps;
/* The callers of an open loop that have no request. */
static Caller **idle;
static long idle_count;
static int is_skewed;
static float took[ANSWERS_MAX];

static int is(const char *name) { return !strcmp(op, name); }

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static long new_stamp(void) {
    struct timespec time;
    clock_gettime(CLOCK_REALTIME, &time);
    long micros = time.tv_sec * 1000000 + time.tv_nsec / 1000;
    return last_stamp = micros > last_stamp ? micros : last_stamp + 1;
}

static long number_at(const char *digits, int count) {
    long number = 0;
    while (count--) number = number * 10 + (*digits++ & 15);
    return number;
}

long stamp_of(const Caller *c, long key, const char *head) {
    long stamp = number_at(head + 8, HEAD_BYTES - 8);
    /* No test writes beside scans. */
    return number_at(head, 8) == key && stamp >= (c->rows == 1 ? c->floor : floors[key]) ? stamp : -1;
}

/* Whether the test ends after one request for each key, or as many. */
static int is_one_pass(void) { return is("load") || is("age") || is("read-all"); }

static void ask(Caller *c, double due) {
    double x = drand48(), square = x * x, fourth = square * square;
    long drawn = (long)((is_skewed ? fourth * fourth * square : x) * keys) * PRIME % keys, half = keys / 2;
    c->range_keys = is("list") ? 10 * SCAN_ROWS : 0;
    c->rows = is("scan") || is("list") ? SCAN_ROWS : is("get") || is("read-all") || (is("mixed") && sent % 2);
    c->kind = c->rows ? READ : strncmp(op, "txn", 3) ? SET : TXN;
    c->key = is("load") || is("read-all") ? sent % keys : is("txn-hot") ? 0 : drawn < keys - c->rows ? drawn : keys - c->rows;
    /* No two updates of a key meet, so each must succeed. */
    while (is("update") && overlaps[c->key].count) c->key = (c->key + 1) % keys;
    c->revision = is("update") ? revisions[c->key] : 0;
    c->second = ((c->key < half) == is("txn-one") ? 0 : half) + (c->key + 1 + lrand48() % (half - 1)) % half;
    c->stamp = c->kind == READ ? 0 : new_stamp();
    if (c->kind == SET && overlaps[c->key].count++ == 0) overlaps[c->key].since = c->stamp;
    c->floor = c->kind == SET ? overlaps[c->key].since : floors[c->key];
    c->began = due;
    sent++;
    send_request(c);
}

/* Sends the first request of a caller that has been idle. */
static void wake(Caller *c, double due) {
    ask(c, due);
    flush(c->connection);
}

void take_answer(Caller *c, Answer answer) {
    c->answer_bytes = 0;
    wrong += answer == WRONG;
    if (wrong > keys && is("load")) errx(1, "the store refuses the load");
    if (answer == WRONG && is("load")) return send_request(c);
    /* A set that has failed may still happen at any time, so it stays under way. */
    if (c->kind == SET && answer == RIGHT) {
        overlaps[c->key].count--;
        if (c->floor > floors[c->key]) floors[c->key] = c->floor;
    }
    if (answer == RIGHT && c->rows <= 1) revisions[c->key] = c->revision;
    double time = now();
    took[answered++ % ANSWERS_MAX] = (time - c->began) * 1000;
    right_in_time += answer == RIGHT && time < end;
    if (!open_rate && time < end && (sent < keys || !is_one_pass())) ask(c, time);
    else idle[idle_count++] = c;
}

/* The requests of an open loop that are due by `time`. */
static long due_by(double time) { return ((time < end ? time : end) - began) * open_rate; }

/* The callers take turns, since a node closes an idle connection. */
static Caller *take_idle(void) {
    Caller *c = idle[0];
    memmove(idle, idle + 1, --idle_count * sizeof *idle);
    return c;
}

/* The floors of all keys, and then their revisions. */
static long *map_floors(const char *path) {
    int file = open(path, O_RDWR | O_CREAT, 0600);
    if (file < 0 || ftruncate(file, 2 * keys * sizeof(long))) err(1, "%s", path);
    long *mapped = mmap(NULL, 2 * keys * sizeof(long), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (mapped == MAP_FAILED) err(1, "%s", path);
    return mapped;
}

static void open_connection(Connection *c, const char *port, int poll) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(atoi(port)), .sin_addr = {htonl(INADDR_LOOPBACK)}};
    c->socket = socket(AF_INET, SOCK_STREAM, 0);
    if (connect(c->socket, (struct sockaddr *)&address, sizeof address)) err(1, "port %s", port);
    setsockopt(c->socket, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
    epoll_ctl(poll, EPOLL_CTL_ADD, c->socket, &(struct epoll_event){EPOLLIN, {.ptr = c}});
}

static int ascending(const void *a, const void *b) { return (*(float *)a > *(float *)b) - (*(float *)a < *(float *)b); }

static volatile sig_atomic_t is_stopped;
static void stop(int number) { is_stopped = number; }

static long missing_events(void) { return is("update") && watched_events < answered - wrong ? answered - wrong - watched_events : 0; }

static void run(int poll, double seconds) {
    sent = answered = right_in_time = 0;
    began = now();
    end = began + seconds;
    while (!open_rate && idle_count) wake(take_idle(), now());
    while ((answered < sent || sent < due_by(end) || missing_events()) && now() < end + PATIENCE) {
        while (idle_count && sent < due_by(now())) wake(take_idle(), began + (sent + 1) / open_rate);
        if (is_stopped && now() < end) end = now();
        struct epoll_event events[EVENTS_MAX];
        int ready = epoll_wait(poll, events, EVENTS_MAX, open_rate ? 1 : 100);
        for (int n = 0; n < ready; n++) {
            receive(events[n].data.ptr);
            flush(events[n].data.ptr);
        }
    }
}

int main(int count, char **arguments) {
    if (count < 7) errx(2, "usage: client FLOORS OP KEYS CALLERS SECONDS PORT...");
    signal(SIGUSR1, stop);
    is_skewed = !strncmp(arguments[2], "skewed-", 7);
    op = arguments[2] + 7 * is_skewed;
    keys = atol(arguments[3]);
    int callers = atoi(arguments[4]), poll = epoll_create1(0);
    int connection_count = getenv("CONNECTIONS") && *getenv("CONNECTIONS") ? atoi(getenv("CONNECTIONS")) : callers;
    Connection *connections = calloc(connection_count, sizeof *connections);
    open_rate = getenv("RATE") ? atof(getenv("RATE")) : 0;
    floors = map_floors(arguments[1]);
    overlaps = calloc(keys, sizeof *overlaps);
    revisions = floors + keys;
    idle = calloc(callers, sizeof *idle);
    srand48(time(NULL) ^ getpid());
    for (int n = 0; n < VALUES; n++)
        for (int at = 0; at < VALUE_BYTES; at += 8) sprintf(values[n] + at, "%08d", n * PRIME);
    prepare();
    for (int n = 0; n < connection_count; n++) open_connection(connections + n, arguments[6 + n % (count - 6)], poll);
    for (; idle_count < callers; idle_count++) {
        idle[idle_count] = calloc(1, sizeof(Caller));
        idle[idle_count]->connection = connections + idle_count % connection_count;
    }
    if (is("update")) {
        if (!watch) errx(2, "only gRPC has updates");
        watch(connections);
    }
    if (is("update") && !getenv("KNOWS_REVISIONS")) {
        op = "read-all";
        run(poll, 3600);
        op = "update";
    }
    run(poll, atof(arguments[5]));
    if (answered == 0) errx(1, "no answer has come");
    double rate = right_in_time / ((now() < end ? now() : end) - began);
    long kept = answered < ANSWERS_MAX ? answered : ANSWERS_MAX, asked = open_rate ? due_by(end) : sent;
    qsort(took, kept, sizeof *took, ascending);
    printf("%ld %.0f %.3f %.3f %ld\n", answered, rate, took[kept / 2], took[kept * 99 / 100], wrong + asked - answered + missing_events());
}
