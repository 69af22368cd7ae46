/* The client of bench.sh. It shares the cores with the stores, so it must take little of them.
 *   client OP KEYS CONNECTIONS SECONDS PORT...
 * OP is set, get, mixed (half and half) or scan. With `skewed-` before it, half of the requests go to a thousandth of the keys.
 * `load` writes each key once, and `age` writes as many random keys. The second key of txn-one is in the same half of the keys
 * as the first, and that of txn-two in the other half. txn-hot is as txn-two, and its first key is always 0.
 * It prints the number of answers, the right ones a second, p50 and p99 in ms, and how many were wrong or never came. */
#include "client.h"

#include <arpa/inet.h>
#include <netinet/tcp.h>
#include <sys/epoll.h>
#include <time.h>

enum { SCAN_ROWS = 100, PRIME = 7919, ANSWERS_MAX = 1 << 24, EVENTS_MAX = 256 };
/* Seconds for the requests that are open at the end. */
enum { PATIENCE = 10 };

char values[VALUES][VALUE_BYTES + 1];
static const char *op;
static long keys, sent, answered, wrong, right_in_time;
static double end;
static int is_skewed;
static float took[ANSWERS_MAX];

static int is(const char *name) { return !strcmp(op, name); }

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static void ask(Connection *c) {
    double x = drand48(), square = x * x, fourth = square * square;
    long drawn = (long)((is_skewed ? fourth * fourth * square : x) * keys) * PRIME % keys, half = keys / 2;
    c->rows = is("scan") ? SCAN_ROWS : is("get") || (is("mixed") && sent % 2);
    c->kind = c->rows ? READ : strncmp(op, "txn", 3) ? SET : TXN;
    c->key = is("load") ? sent % keys : is("txn-hot") ? 0 : drawn < keys - c->rows ? drawn : keys - c->rows;
    c->second = ((c->key < half) == is("txn-one") ? 0 : half) + (c->key + 1 + lrand48() % (half - 1)) % half;
    c->began = now();
    sent++;
    send_request(c);
}

static void take_answer(Connection *c) {
    Answer answer = receive(c);
    if (answer == UNFINISHED) return;
    c->answer_bytes = 0;
    wrong += answer == WRONG;
    if (wrong > keys && is("load")) errx(1, "the store refuses the load");
    if (answer == WRONG && is("load")) return send_request(c);
    double time = now();
    took[answered++ % ANSWERS_MAX] = (time - c->began) * 1000;
    if (time >= end) return;
    right_in_time += answer == RIGHT;
    if (sent < keys || !(is("load") || is("age"))) ask(c);
}

static Connection *open_connection(const char *port, int poll) {
    Connection *c = calloc(1, sizeof *c);
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(atoi(port)), .sin_addr = {htonl(INADDR_LOOPBACK)}};
    c->socket = socket(AF_INET, SOCK_STREAM, 0);
    if (connect(c->socket, (struct sockaddr *)&address, sizeof address)) err(1, "port %s", port);
    setsockopt(c->socket, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
    epoll_ctl(poll, EPOLL_CTL_ADD, c->socket, &(struct epoll_event){EPOLLIN, {.ptr = c}});
    return c;
}

static int ascending(const void *a, const void *b) { return (*(float *)a > *(float *)b) - (*(float *)a < *(float *)b); }

int main(int count, char **arguments) {
    if (count < 6) errx(2, "usage: client OP KEYS CONNECTIONS SECONDS PORT...");
    is_skewed = !strncmp(arguments[1], "skewed-", 7);
    op = arguments[1] + 7 * is_skewed;
    keys = atol(arguments[2]);
    srand48(time(NULL) ^ getpid());
    for (int n = 0; n < VALUES; n++)
        for (int at = 0; at < VALUE_BYTES; at += 8) sprintf(values[n] + at, "%08d", n * PRIME);
    prepare();
    int poll = epoll_create1(0);
    double began = now();
    end = began + atof(arguments[4]);
    for (int n = 0; n < atoi(arguments[3]); n++) ask(open_connection(arguments[5 + n % (count - 5)], poll));
    while (answered < sent && now() < end + PATIENCE) {
        struct epoll_event events[EVENTS_MAX];
        int ready = epoll_wait(poll, events, EVENTS_MAX, 100);
        for (int n = 0; n < ready; n++) take_answer(events[n].data.ptr);
    }
    if (answered == 0) errx(1, "no answer has come");
    double rate = right_in_time / ((now() < end ? now() : end) - began);
    long kept = answered < ANSWERS_MAX ? answered : ANSWERS_MAX;
    qsort(took, kept, sizeof *took, ascending);
    printf("%ld %.0f %.3f %.3f %ld\n", answered, rate, took[kept / 2], took[kept * 99 / 100], wrong + sent - answered);
}
