/* Asks etcd by gRPC. */
#include "client.h"

#include <arpa/inet.h>
#include <nghttp2/nghttp2.h>

/* The stream of a caller. */
typedef struct {
    char request[1200];
    size_t request_bytes;
    int is_ok;
} Stream;

static nghttp2_session_callbacks *callbacks;

static Stream *stream_of(Caller *c) { return c->state; }

/* Writes a key as the field with this tag of a protobuf message. */
static char *put_key(char *at, int tag, long n) { return at + sprintf(at, "%c%c" KEY_FORMAT, tag, KEY_BYTES, n); }

/* Writes a TxnRequest: if the version of key n is above 0, put half a value there and at a second key. */
static char *put_txn(char *at, long n, long second, long stamp) {
    long written[] = {n, second};
    at = mempcpy(put_key(mempcpy(at, "\x0a\x15\x08\x01", 4), 0x1a, n), "\x20\x00", 2);
    for (int place = 0; place < 2; place++) {
        at = put_key(mempcpy(at, "\x12\x8b\x04\x12\x88\x04", 6), 0x0a, written[place]);
        at = mempcpy(mempcpy(at, "\x12\xf4\x03", 3), values[stamp % VALUES], VALUE_BYTES / 2);
    }
    return at;
}

static char *put_number(char *at, unsigned long number) {
    for (; number > 127; number >>= 7) *at++ = number | 128;
    *at = number;
    return at + 1;
}

static unsigned long take_number(const char **at) {
    unsigned long number = 0;
    for (int shift = 0;; shift += 7) {
        number |= (unsigned long)(**at & 127) << shift;
        if (!(*(*at)++ & 128)) return number;
    }
}

/* The revision in a ResponseHeader, or the last one in the rest of a KeyValue: the third field, after numbers alone. */
static long third_field(const char *at) {
    while (*at++ != 0x18) take_number(&at);
    return take_number(&at);
}

/* Writes a PutRequest. */
static char *put_value(char *at, Caller *c) {
    at = put_key(at, 0x0a, c->key);
    return at + sprintf(at, "\x12\xe8\x07" HEAD_FORMAT "%s", c->key, c->stamp, values[c->stamp % VALUES] + HEAD_BYTES);
}

/* Writes a TxnRequest: if the key was last changed at the caller's revision, put the value, and else get the key. */
static char *put_update(char *start, Caller *c) {
    char *at = put_number(mempcpy(put_key(mempcpy(start, "\x0a\x00\x10\x02", 4), 0x1a, c->key), "\x30", 1), c->revision);
    start[1] = at - start - 2;
    at = put_value(mempcpy(at, "\x12\xff\x07\x12\xfc\x07", 6), c);
    return put_key(mempcpy(at, "\x1a\x13\x0a\x11", 4), 0x0a, c->key);
}

/* The watcher, which is no caller, and the start of a response that has not arrived whole. */
static Stream watcher;
static char watched[64 << 20];
static size_t watched_bytes;
static int is_watching;

/* Counts the events of each whole WatchResponse. */
static void take_events(const uint8_t *data, size_t bytes) {
    if (watched_bytes + bytes > sizeof watched) errx(1, "a response of the watch is too long");
    memcpy(watched + watched_bytes, data, bytes);
    watched_bytes += bytes;
    for (uint32_t length; watched_bytes >= 5 && (memcpy(&length, watched + 1, 4), watched_bytes >= 5 + ntohl(length));) {
        const char *at = watched + 5, *end = at + ntohl(length);
        while (at < end) {
            unsigned long tag = take_number(&at), number = take_number(&at);
            if (tag % 8 == 2) at += number;
            watched_events += tag == 0x5a && number > 2 * VALUE_BYTES;
        }
        is_watching = 1;
        memmove(watched, end, watched_bytes -= end - watched);
    }
}

static ssize_t body(nghttp2_session *session, int32_t id, uint8_t *out, size_t room, uint32_t *flags, nghttp2_data_source *source,
                    void *user) {
    Stream *s = source->ptr;
    /* The stream of a watch stays open. */
    if (s->request_bytes == 0) return NGHTTP2_ERR_DEFERRED;
    size_t bytes = s->request_bytes < room ? s->request_bytes : room;
    memcpy(out, s->request, bytes);
    memmove(s->request, s->request + bytes, s->request_bytes -= bytes);
    if (s->request_bytes == 0 && s != &watcher) *flags |= NGHTTP2_DATA_FLAG_EOF;
    return bytes;
}

static int on_data(nghttp2_session *session, uint8_t flags, int32_t id, const uint8_t *data, size_t bytes, void *user) {
    Caller *c = nghttp2_session_get_stream_user_data(session, id);
    if (!c) return take_events(data, bytes), 0;
    if (c->answer_bytes + bytes > sizeof c->answer) errx(1, "an answer is too long");
    memcpy(c->answer + c->answer_bytes, data, bytes);
    c->answer_bytes += bytes;
    return 0;
}

static int on_header(nghttp2_session *session, const nghttp2_frame *frame, const uint8_t *name, size_t name_bytes,
                     const uint8_t *value, size_t value_bytes, uint8_t flags, void *user) {
    Caller *c = nghttp2_session_get_stream_user_data(session, frame->hd.stream_id);
    if (c && !strcmp((char *)name, "grpc-status")) stream_of(c)->is_ok = !strcmp((char *)value, "0");
    return 0;
}

/* Whether the answer has the key and the value of each row, in order, and no more. */
static int has_rows(Caller *c) {
    char *at = c->answer, *end = c->answer + c->answer_bytes;
    for (int row = 0; row < c->rows; row++, at += VALUE_BYTES) {
        char key[2 * KEY_BYTES];
        if (!(at = memmem(at, end - at, key, put_key(key, 0x0a, c->key + row) - key))) return 0;
        c->revision = third_field(at + 2 + KEY_BYTES);
        if (!(at = memmem(at, end - at, "\x2a\xe8\x07", 3)) || end - (at += 3) < VALUE_BYTES) return 0;
        long stamp = stamp_of(c, c->key + row, at);
        if (stamp < 0 || memcmp(at + HEAD_BYTES, values[stamp % VALUES] + HEAD_BYTES, VALUE_BYTES - HEAD_BYTES)) return 0;
    }
    return end - at < VALUE_BYTES;
}

/* Whether a TxnResponse has `succeeded` behind its header. */
static int has_succeeded(Caller *c) {
    size_t at = 7 + (uint8_t)c->answer[6];
    return c->answer_bytes >= at + 2 && !memcmp(c->answer + at, "\x10\x01", 2);
}

static int on_close(nghttp2_session *session, int32_t id, uint32_t error, void *user) {
    Caller *c = nghttp2_session_get_stream_user_data(session, id);
    if (!c) errx(1, "the watch has ended");
    int is_update = c->kind == SET && c->revision;
    int is_right = !error && stream_of(c)->is_ok && has_rows(c) && (!(c->kind == TXN || is_update) || has_succeeded(c));
    if (is_right && c->kind == SET) c->revision = third_field(c->answer + 7);
    take_answer(c, is_right ? RIGHT : WRONG);
    return 0;
}

void prepare(void) {
    nghttp2_session_callbacks_new(&callbacks);
    nghttp2_session_callbacks_set_on_data_chunk_recv_callback(callbacks, on_data);
    nghttp2_session_callbacks_set_on_header_callback(callbacks, on_header);
    nghttp2_session_callbacks_set_on_stream_close_callback(callbacks, on_close);
}

/* One write for all frames, as a client of gRPC would make. */
void flush(Connection *connection) {
    static uint8_t frames[1 << 22];
    const uint8_t *frame;
    ssize_t bytes, all = 0;
    if (!connection->state) return;
    for (; (bytes = nghttp2_session_mem_send(connection->state, &frame)) > 0; all += bytes) {
        if (all + bytes > sizeof frames) errx(1, "too many callers share a connection");
        memcpy(frames + all, frame, bytes);
    }
    if (all && write(connection->socket, frames, all) != all) err(1, "write");
}

static nghttp2_session *session_of(Connection *connection) {
    if (connection->state) return connection->state;
    nghttp2_session *session;
    nghttp2_session_client_new(&session, callbacks, NULL);
    nghttp2_submit_settings(session, 0, &(nghttp2_settings_entry){NGHTTP2_SETTINGS_INITIAL_WINDOW_SIZE, 1 << 20}, 1);
    nghttp2_session_set_local_window_size(session, 0, 0, 1 << 26);
    return connection->state = session;
}

#define HEADER(name, value) {(uint8_t *)name, (uint8_t *)value, strlen(name), strlen(value), 0}

/* Begins a call whose request ends at `end`. It starts behind gRPC's five bytes. */
static void call(Connection *connection, const char *path, Stream *s, char *end, Caller *c) {
    s->request_bytes = end - s->request;
    uint32_t length = htonl(s->request_bytes - 5);
    s->request[0] = 0;
    memcpy(s->request + 1, &length, 4);
    nghttp2_nv headers[] = {HEADER(":method", "POST"), HEADER(":scheme", "http"), HEADER(":authority", "bench"),
                            HEADER(":path", path),     HEADER("te", "trailers"),  HEADER("content-type", "application/grpc")};
    s->is_ok = 0;
    nghttp2_data_provider provider = {.source.ptr = s, .read_callback = body};
    nghttp2_submit_request(session_of(connection), NULL, headers, 6, &provider, c);
}

void send_request(Caller *c) {
    Stream *s = c->state ? c->state : (c->state = calloc(1, sizeof *s));
    const char *path = c->kind == READ ? "/etcdserverpb.KV/Range" : c->kind == SET && !c->revision ? "/etcdserverpb.KV/Put" : "/etcdserverpb.KV/Txn";
    char *end = s->request + 5;
    if (c->kind == TXN) end = put_txn(end, c->key, c->second, c->stamp);
    if (c->kind == SET) end = c->revision ? put_update(end, c) : put_value(end, c);
    if (c->kind == READ) end = put_key(end, 0x0a, c->key);
    if (c->rows > 1) end = put_key(end, 0x12, c->key + (c->range_keys ? c->range_keys : c->rows));
    if (c->range_keys) end = put_number(mempcpy(end, "\x18", 1), c->rows);
    call(c->connection, path, s, end, c);
}

void watch(Connection *connection) {
    static const char all_keys[] = "\x0a\x08\x0a\x01" "b" "\x12\x01" "c" "\x30\x01";
    call(connection, "/etcdserverpb.Watch/Watch", &watcher, mempcpy(watcher.request + 5, all_keys, sizeof all_keys - 1), NULL);
    /* A write before the first response would have no event. */
    for (flush(connection); !is_watching; flush(connection)) receive(connection);
}

void receive(Connection *connection) {
    static uint8_t input[1 << 20];
    ssize_t bytes = read(connection->socket, input, sizeof input);
    if (bytes <= 0 || nghttp2_session_mem_recv(session_of(connection), input, bytes) < 0) errx(1, "a connection has ended");
}
