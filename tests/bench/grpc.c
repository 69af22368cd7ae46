/* Asks etcd by gRPC what bench.lua asks by HTTP: the same keys, values, variables and last line. Each connection has one
 * request under way.
 *   grpc CONNECTIONS SECONDS */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <err.h>
#include <netinet/tcp.h>
#include <nghttp2/nghttp2.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <time.h>
#include <unistd.h>

enum { KEY_BYTES = 15, VALUE_BYTES = 1000, VALUES = 997, SCAN_ROWS = 100, PRIME = 7919, ANSWERS_MAX = 1 << 24 };

typedef struct {
    int socket, rows, is_ok;
    long first;
    double began;
    nghttp2_session *session;
    char request[1100], answer[1 << 17];
    size_t request_bytes, answer_bytes;
} Connection;

static char values[VALUES][VALUE_BYTES + 1];
static const char *op;
static long keys, sent, answered, wrong;
static int is_skewed, is_txn;
static float took[ANSWERS_MAX];

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

/* Writes a key as the field with this tag of a protobuf message. */
static char *put_key(char *at, int tag, long n) { return at + sprintf(at, "%c%cbench-%09ld", tag, KEY_BYTES, n); }

/* Writes a TxnRequest: if the version of key n is above 0, put half a value there and at a second key. */
static char *put_txn(char *at, long n) {
    long half = keys / 2;
    if (!strcmp(op, "txn-hot")) n = 0;
    long start = (n < half) == !strcmp(op, "txn-one") ? 0 : half;
    long written[] = {n, start + (n + 1 + lrand48() % (half - 1)) % half};
    at = mempcpy(put_key(mempcpy(at, "\x0a\x15\x08\x01", 4), 0x1a, n), "\x20\x00", 2);
    for (int place = 0; place < 2; place++) {
        at = put_key(mempcpy(at, "\x12\x8b\x04\x12\x88\x04", 6), 0x0a, written[place]);
        at = mempcpy(mempcpy(at, "\x12\xf4\x03", 3), values[written[place] % VALUES], VALUE_BYTES / 2);
    }
    return at;
}

static ssize_t body(nghttp2_session *session, int32_t id, uint8_t *out, size_t room, uint32_t *flags, nghttp2_data_source *source,
                    void *user) {
    Connection *c = user;
    size_t bytes = c->request_bytes < room ? c->request_bytes : room;
    memcpy(out, c->request, bytes);
    memmove(c->request, c->request + bytes, c->request_bytes -= bytes);
    if (c->request_bytes == 0) *flags |= NGHTTP2_DATA_FLAG_EOF;
    return bytes;
}

#define HEADER(name, value) {(uint8_t *)name, (uint8_t *)value, strlen(name), strlen(value), 0}

static void ask(Connection *c) {
    double x = drand48(), square = x * x, fourth = square * square;
    long n = strcmp(op, "load") ? (long)((is_skewed ? fourth * fourth * square : x) * keys) * PRIME % keys : sent % keys;
    c->rows = !strcmp(op, "scan") ? SCAN_ROWS : !strcmp(op, "get") || (!strcmp(op, "mixed") && sent % 2);
    c->first = n < keys - c->rows ? n : keys - (c->rows ? c->rows : 1);
    sent++;
    /* A TxnRequest, a PutRequest or a RangeRequest, behind gRPC's five bytes. */
    char *end = is_txn ? put_txn(c->request + 5, n) : put_key(c->request + 5, 0x0a, c->first);
    if (c->rows > 1) end = put_key(end, 0x12, c->first + c->rows);
    if (c->rows == 0 && !is_txn) end += sprintf(end, "\x12\xe8\x07%s", values[c->first % VALUES]);
    c->request_bytes = end - c->request;
    uint32_t length = htonl(c->request_bytes - 5);
    c->request[0] = 0;
    memcpy(c->request + 1, &length, 4);
    const char *path = is_txn ? "/etcdserverpb.KV/Txn" : c->rows ? "/etcdserverpb.KV/Range" : "/etcdserverpb.KV/Put";
    nghttp2_nv headers[] = {HEADER(":method", "POST"), HEADER(":scheme", "http"), HEADER(":authority", "bench"),
                            HEADER(":path", path),     HEADER("te", "trailers"),  HEADER("content-type", "application/grpc")};
    c->answer_bytes = c->is_ok = 0;
    c->began = now();
    nghttp2_submit_request(c->session, NULL, headers, 6, &(nghttp2_data_provider){.read_callback = body}, NULL);
}

static int on_data(nghttp2_session *session, uint8_t flags, int32_t id, const uint8_t *data, size_t bytes, void *user) {
    Connection *c = user;
    if (c->answer_bytes + bytes > sizeof c->answer) errx(1, "an answer is too long");
    memcpy(c->answer + c->answer_bytes, data, bytes);
    c->answer_bytes += bytes;
    return 0;
}

static int on_header(nghttp2_session *session, const nghttp2_frame *frame, const uint8_t *name, size_t name_bytes,
                     const uint8_t *value, size_t value_bytes, uint8_t flags, void *user) {
    if (!strcmp((char *)name, "grpc-status")) ((Connection *)user)->is_ok = !strcmp((char *)value, "0");
    return 0;
}

/* Whether the answer has the value of each row, in order. */
static int has_rows(Connection *c) {
    char *at = c->answer, *end = c->answer + c->answer_bytes;
    for (int row = 0; row < c->rows; row++, at += VALUE_BYTES) {
        if (!(at = memmem(at, end - at, "\x2a\xe8\x07", 3)) || end - (at += 3) < VALUE_BYTES) return 0;
        if (memcmp(at, values[(c->first + row) % VALUES], VALUE_BYTES)) return 0;
    }
    return 1;
}

/* Whether a TxnResponse has `succeeded` behind its header. */
static int has_succeeded(Connection *c) {
    size_t at = 7 + (uint8_t)c->answer[6];
    return c->answer_bytes >= at + 2 && !memcmp(c->answer + at, "\x10\x01", 2);
}

static int on_close(nghttp2_session *session, int32_t id, uint32_t error, void *user) {
    Connection *c = user;
    wrong += error || !c->is_ok || !has_rows(c) || (is_txn && !has_succeeded(c));
    took[answered++ % ANSWERS_MAX] = (now() - c->began) * 1000;
    if (strcmp(op, "load") || sent < keys) ask(c);
    return 0;
}

/* One write for all frames, as a client of gRPC would make. */
static void send_frames(Connection *c) {
    static uint8_t frames[1 << 16];
    const uint8_t *frame;
    ssize_t bytes, all = 0;
    for (; (bytes = nghttp2_session_mem_send(c->session, &frame)) > 0; all += bytes) memcpy(frames + all, frame, bytes);
    if (all && write(c->socket, frames, all) != all) err(1, "write");
}

static void open_connection(Connection *c, char *node, nghttp2_session_callbacks *callbacks, int poll) {
    struct sockaddr_in address = {AF_INET, htons(atoi(strchr(node, ':') + 1)), {htonl(INADDR_LOOPBACK)}};
    c->socket = socket(AF_INET, SOCK_STREAM, 0);
    if (connect(c->socket, (struct sockaddr *)&address, sizeof address)) err(1, "%s", node);
    setsockopt(c->socket, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
    epoll_ctl(poll, EPOLL_CTL_ADD, c->socket, &(struct epoll_event){EPOLLIN, {.ptr = c}});
    nghttp2_session_client_new(&c->session, callbacks, c);
    nghttp2_submit_settings(c->session, 0, &(nghttp2_settings_entry){NGHTTP2_SETTINGS_INITIAL_WINDOW_SIZE, 1 << 20}, 1);
    nghttp2_session_set_local_window_size(c->session, 0, 0, 1 << 24);
    ask(c);
    send_frames(c);
}

static int ascending(const void *a, const void *b) { return (*(float *)a > *(float *)b) - (*(float *)a < *(float *)b); }

int main(int count, char **arguments) {
    if (count != 3) errx(2, "usage: grpc CONNECTIONS SECONDS");
    op = getenv("BENCH_OP");
    is_txn = !strncmp(op, "txn", 3);
    keys = atol(getenv("BENCH_KEYS"));
    is_skewed = getenv("BENCH_SKEWED") && *getenv("BENCH_SKEWED") == '1';
    srand48(time(NULL));
    for (int n = 0; n < VALUES; n++)
        for (int at = 0; at < VALUE_BYTES; at += 8) sprintf(values[n] + at, "%08d", n * PRIME);
    char *nodes[] = {strtok(getenv("BENCH_NODES"), ","), NULL, NULL};
    for (int n = 1; n < 3; n++) nodes[n] = strtok(NULL, ",");
    nghttp2_session_callbacks *callbacks;
    nghttp2_session_callbacks_new(&callbacks);
    nghttp2_session_callbacks_set_on_data_chunk_recv_callback(callbacks, on_data);
    nghttp2_session_callbacks_set_on_header_callback(callbacks, on_header);
    nghttp2_session_callbacks_set_on_stream_close_callback(callbacks, on_close);
    int poll = epoll_create1(0);
    double began = now(), end = began + atoi(arguments[2]);
    for (int n = 0; n < atoi(arguments[1]); n++) open_connection(calloc(1, sizeof(Connection)), nodes[n % 3], callbacks, poll);
    while (answered < sent && now() < end) {
        struct epoll_event events[256];
        for (int n = epoll_wait(poll, events, 256, 100) - 1; n >= 0; n--) {
            static uint8_t input[1 << 17];
            Connection *c = events[n].data.ptr;
            ssize_t bytes = read(c->socket, input, sizeof input);
            if (bytes <= 0 || nghttp2_session_mem_recv(c->session, input, bytes) < 0) errx(1, "a connection has ended");
            send_frames(c);
        }
    }
    double rate = answered / (now() - began);
    long kept = answered < ANSWERS_MAX ? answered : ANSWERS_MAX;
    qsort(took, kept, sizeof *took, ascending);
    printf("RESULT %ld %.0f %.3f %.3f %ld\n", answered, rate, took[kept / 2], took[kept * 99 / 100], wrong);
}
