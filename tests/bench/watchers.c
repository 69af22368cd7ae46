/* Watchers of MatrixKV or etcd, each on a connection of its own. STORE is `matrixkv`, `etcd` (its gateway) or
 * `etcd-grpc`, and the watchers take turns at the nodes with the PORTs, on loopback.
 *   watchers STORE time COUNT SECONDS WRITER_PORT PORT...   all watch one key. A client writes it, and again when each
 *       has the event. Prints the writes, and p50 and p99 in ms from the sending of a write to the arrival of an event
 *   watchers STORE idle COUNT SECONDS WRITER_PORT PORT...   each watches a key of its own. Prints a line when all
 *       are there, stays for SECONDS, and then demands that the last one still hears of a write
 * A watcher that is refused or closed, or that misses an event, ends the program with status 1. */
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

/* Keys and values have digits behind a word. Their lengths are multiples of three, so base64 needs no padding. */
enum { KEY_BYTES = 12, VALUE_BYTES = 99, TAIL_BYTES = 160, SAMPLES_MAX = 1 << 24, PATIENCE_SECONDS = 30, PAUSE_MICROS = 2000 };
static enum { MATRIXKV, GATEWAY, GRPC } store;

typedef struct {
    int socket, is_watcher;
    /* The connection waits for these bytes; for none if it is null, and for any if it is empty. */
    const char *awaited;
    /* The end of the last read, in which the awaited bytes may begin. */
    char tail[TAIL_BYTES];
    size_t tail_bytes;
    nghttp2_session *session;
    char request[256];
    size_t request_bytes;
} Connection;

static int poller, waiting, is_timing;
static double began;
static float took[SAMPLES_MAX];
static long samples;

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static char *base64(char *out, const char *text) {
    static const char DIGITS[] = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    char *at = out;
    for (; *text; text += 3)
        for (int shift = 18; shift >= 0; shift -= 6) *at++ = DIGITS[(text[0] << 16 | text[1] << 8 | text[2]) >> shift & 63];
    *at = 0;
    return out;
}

static void await(Connection *c, const char *bytes) {
    c->awaited = bytes;
    c->tail_bytes = 0;
    waiting++;
}

static void take(Connection *c, const void *data, size_t bytes) {
    static char all[TAIL_BYTES + (1 << 16)];
    if (!c->awaited) return;
    size_t length = (char *)mempcpy(mempcpy(all, c->tail, c->tail_bytes), data, bytes) - all;
    if (!memmem(all, length, c->awaited, strlen(c->awaited))) {
        if (!memcmp(all, "HTTP/1.1 ", 9) && length > 9 && all[9] != '2') errx(1, "%.*s", (int)length, all);
        c->tail_bytes = length < TAIL_BYTES ? length : TAIL_BYTES;
        memcpy(c->tail, all + length - c->tail_bytes, c->tail_bytes);
        return;
    }
    if (is_timing && c->is_watcher) took[samples++ % SAMPLES_MAX] = (now() - began) * 1000;
    c->awaited = NULL;
    waiting--;
}

static int on_data(nghttp2_session *session, uint8_t flags, int32_t id, const uint8_t *data, size_t bytes, void *user) {
    take(user, data, bytes);
    return 0;
}

static void send_all(Connection *c, const void *data, ssize_t bytes) {
    if (bytes && write(c->socket, data, bytes) != bytes) err(1, "write");
}

/* One write for all frames, as a client of gRPC would make. */
static void send_frames(Connection *c) {
    static uint8_t frames[1 << 16];
    const uint8_t *frame;
    ssize_t bytes, all = 0;
    for (; (bytes = nghttp2_session_mem_send(c->session, &frame)) > 0; all += bytes) memcpy(frames + all, frame, bytes);
    send_all(c, frames, all);
}

/* The stream of a watcher stays open behind its one message. */
static ssize_t body(nghttp2_session *session, int32_t id, uint8_t *out, size_t room, uint32_t *flags, nghttp2_data_source *source,
                    void *user) {
    Connection *c = user;
    size_t bytes = c->request_bytes;
    if (bytes == 0) return NGHTTP2_ERR_DEFERRED;
    if (bytes > room) errx(1, "a request does not fit into the window");
    memcpy(out, c->request, bytes);
    c->request_bytes = 0;
    if (!c->is_watcher) *flags |= NGHTTP2_DATA_FLAG_EOF;
    return bytes;
}

#define HEADER(name, value) {(uint8_t *)name, (uint8_t *)value, strlen(name), strlen(value), 0}

static void call(Connection *c, const char *path, const char *message) {
    c->request_bytes = sprintf(c->request, "%c%c%c%c%c%s", 0, 0, 0, 0, (int)strlen(message), message);
    nghttp2_nv headers[] = {HEADER(":method", "POST"), HEADER(":scheme", "http"), HEADER(":authority", "bench"),
                            HEADER(":path", path),     HEADER("te", "trailers"),  HEADER("content-type", "application/grpc")};
    nghttp2_submit_request(c->session, NULL, headers, 6, &(nghttp2_data_provider){.read_callback = body}, NULL);
    send_frames(c);
}

static void post(Connection *c, const char *path, const char *json) {
    char text[1024];
    send_all(c, text, sprintf(text, "POST %s HTTP/1.1\r\nhost: bench\r\ncontent-length: %zu\r\n\r\n%s", path, strlen(json), json));
}

static Connection *open_connection(const char *port) {
    Connection *c = calloc(1, sizeof *c);
    struct sockaddr_in address = {AF_INET, htons(atoi(port)), {htonl(INADDR_LOOPBACK)}};
    c->socket = socket(AF_INET, SOCK_STREAM, 0);
    if (c->socket < 0 || connect(c->socket, (struct sockaddr *)&address, sizeof address)) err(1, "port %s", port);
    setsockopt(c->socket, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
    epoll_ctl(poller, EPOLL_CTL_ADD, c->socket, &(struct epoll_event){EPOLLIN, {.ptr = c}});
    if (store != GRPC) return c;
    nghttp2_session_callbacks *callbacks;
    nghttp2_session_callbacks_new(&callbacks);
    nghttp2_session_callbacks_set_on_data_chunk_recv_callback(callbacks, on_data);
    nghttp2_session_client_new(&c->session, callbacks, c);
    nghttp2_session_callbacks_del(callbacks);
    nghttp2_submit_settings(c->session, 0, &(nghttp2_settings_entry){NGHTTP2_SETTINGS_INITIAL_WINDOW_SIZE, 1 << 20}, 1);
    nghttp2_session_set_local_window_size(c->session, 0, 0, 1 << 24);
    return c;
}

/* Reads until no connection waits any more, and until `at_least`. */
static void run(double at_least) {
    for (double end = now() + PATIENCE_SECONDS; waiting || now() < at_least;) {
        if (waiting && now() > end) errx(1, "%d connections wait in vain", waiting);
        struct epoll_event events[256];
        for (int n = 0, count = epoll_wait(poller, events, 256, 100); n < count; n++) {
            static uint8_t input[1 << 16];
            Connection *c = events[n].data.ptr;
            ssize_t bytes = read(c->socket, input, sizeof input);
            if (bytes <= 0) errx(1, "a connection has ended");
            if (store != GRPC) take(c, input, bytes);
            else if (nghttp2_session_mem_recv(c->session, input, bytes) < 0) errx(1, "a connection has failed");
            else send_frames(c);
        }
    }
}

static void watch(Connection *c, const char *key) {
    char text[256], coded[32];
    c->is_watcher = 1;
    await(c, (const char *[]){"event: position", "\"created\":true", ""}[store]);
    switch (store) {
    case MATRIXKV: send_all(c, text, sprintf(text, "GET /watch?key=%s HTTP/1.1\r\nhost: bench\r\n\r\n", key)); break;
    case GATEWAY: sprintf(text, "{\"create_request\":{\"key\":\"%s\"}}", base64(coded, key)), post(c, "/v3/watch", text); break;
    case GRPC: sprintf(text, "\x0a%c\x0a%c%s", KEY_BYTES + 2, KEY_BYTES, key), call(c, "/etcdserverpb.Watch/Watch", text); break;
    }
}

/* Writes a new value, and waits for the answer and for its event at each of the watchers. */
static void write_and_hear(Connection *writer, const char *key, Connection **watchers, int count) {
    static long writes;
    char value[VALUE_BYTES + 1], coded_value[2 * VALUE_BYTES], coded_key[32], text[512];
    sprintf(value, "value%0*ld", VALUE_BYTES - 5, ++writes);
    base64(coded_value, value);
    for (int n = 0; n < count; n++) await(watchers[n], store == GATEWAY ? coded_value : value);
    await(writer, (const char *[]){"\"error\":\"\"}", "\"raft_term\"", ""}[store]);
    began = now();
    switch (store) {
    case MATRIXKV: sprintf(text, "{\"key\":\"%s\",\"value\":\"%s\"}", key, value), post(writer, "/set", text); break;
    case GATEWAY:
        sprintf(text, "{\"key\":\"%s\",\"value\":\"%s\"}", base64(coded_key, key), coded_value), post(writer, "/v3/kv/put", text);
        break;
    case GRPC: sprintf(text, "\x0a%c%s\x12%c%s", KEY_BYTES, key, VALUE_BYTES, value), call(writer, "/etcdserverpb.KV/Put", text); break;
    }
    run(0);
}

static int ascending(const void *a, const void *b) { return (*(float *)a > *(float *)b) - (*(float *)a < *(float *)b); }

int main(int count, char **arguments) {
    if (count < 7) errx(2, "usage: watchers STORE time|idle COUNT SECONDS WRITER_PORT PORT...");
    store = !strcmp(arguments[1], "etcd") ? GATEWAY : !strcmp(arguments[1], "etcd-grpc") ? GRPC : MATRIXKV;
    int is_idle = !strcmp(arguments[2], "idle"), watcher_count = atoi(arguments[3]), seconds = atoi(arguments[4]);
    if (watcher_count < 1 || seconds < 1) errx(2, "COUNT and SECONDS are at least 1");
    Connection **watchers = calloc(watcher_count, sizeof *watchers);
    char key[32];
    poller = epoll_create1(0);
    for (int n = 0; n < watcher_count; n++) {
        sprintf(key, "watch%07d", is_idle ? n : 0);
        watch(watchers[n] = open_connection(arguments[6 + n % (count - 6)]), key);
        /* More at once would overflow a node's queue of connections. */
        if (n % 64 == 63) run(0);
    }
    run(0);
    if (is_idle) {
        puts("all watch");
        fflush(stdout);
        run(now() + seconds);
        write_and_hear(open_connection(arguments[5]), key, &watchers[watcher_count - 1], 1);
        return 0;
    }
    Connection *writer = open_connection(arguments[5]);
    write_and_hear(writer, key, watchers, watcher_count);
    is_timing = 1;
    for (double end = now() + seconds; now() < end; usleep(PAUSE_MICROS)) write_and_hear(writer, key, watchers, watcher_count);
    long kept = samples < SAMPLES_MAX ? samples : SAMPLES_MAX;
    qsort(took, kept, sizeof *took, ascending);
    printf("%ld %.2f %.2f\n", samples / watcher_count, took[kept / 2], took[kept * 99 / 100]);
}
