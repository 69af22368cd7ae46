/* Asks etcd by gRPC. */
#include "client.h"

#include <arpa/inet.h>
#include <nghttp2/nghttp2.h>

/* The stream of a caller. */
typedef struct {
    char request[1100];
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

static ssize_t body(nghttp2_session *session, int32_t id, uint8_t *out, size_t room, uint32_t *flags, nghttp2_data_source *source,
                    void *user) {
    Stream *s = source->ptr;
    size_t bytes = s->request_bytes < room ? s->request_bytes : room;
    memcpy(out, s->request, bytes);
    memmove(s->request, s->request + bytes, s->request_bytes -= bytes);
    if (s->request_bytes == 0) *flags |= NGHTTP2_DATA_FLAG_EOF;
    return bytes;
}

static int on_data(nghttp2_session *session, uint8_t flags, int32_t id, const uint8_t *data, size_t bytes, void *user) {
    Caller *c = nghttp2_session_get_stream_user_data(session, id);
    if (c->answer_bytes + bytes > sizeof c->answer) errx(1, "an answer is too long");
    memcpy(c->answer + c->answer_bytes, data, bytes);
    c->answer_bytes += bytes;
    return 0;
}

static int on_header(nghttp2_session *session, const nghttp2_frame *frame, const uint8_t *name, size_t name_bytes,
                     const uint8_t *value, size_t value_bytes, uint8_t flags, void *user) {
    Caller *c = nghttp2_session_get_stream_user_data(session, frame->hd.stream_id);
    if (!strcmp((char *)name, "grpc-status")) stream_of(c)->is_ok = !strcmp((char *)value, "0");
    return 0;
}

/* Whether the answer has the key and the value of each row, in order, and no more. */
static int has_rows(Caller *c) {
    char *at = c->answer, *end = c->answer + c->answer_bytes;
    for (int row = 0; row < c->rows; row++, at += VALUE_BYTES) {
        char key[2 * KEY_BYTES];
        if (!(at = memmem(at, end - at, key, put_key(key, 0x0a, c->key + row) - key))) return 0;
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
    take_answer(c, error || !stream_of(c)->is_ok || !has_rows(c) || (c->kind == TXN && !has_succeeded(c)) ? WRONG : RIGHT);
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

void send_request(Caller *c) {
    Stream *s = c->state ? c->state : (c->state = calloc(1, sizeof *s));
    /* A TxnRequest, a PutRequest or a RangeRequest, behind gRPC's five bytes. */
    char *end = c->kind == TXN ? put_txn(s->request + 5, c->key, c->second, c->stamp) : put_key(s->request + 5, 0x0a, c->key);
    if (c->rows > 1) end = put_key(end, 0x12, c->key + c->rows);
    if (c->kind == SET) end += sprintf(end, "\x12\xe8\x07" HEAD_FORMAT "%s", c->key, c->stamp, values[c->stamp % VALUES] + HEAD_BYTES);
    s->request_bytes = end - s->request;
    uint32_t length = htonl(s->request_bytes - 5);
    s->request[0] = 0;
    memcpy(s->request + 1, &length, 4);
    const char *path = c->kind == TXN ? "/etcdserverpb.KV/Txn" : c->rows ? "/etcdserverpb.KV/Range" : "/etcdserverpb.KV/Put";
    nghttp2_nv headers[] = {HEADER(":method", "POST"), HEADER(":scheme", "http"), HEADER(":authority", "bench"),
                            HEADER(":path", path),     HEADER("te", "trailers"),  HEADER("content-type", "application/grpc")};
    s->is_ok = 0;
    nghttp2_data_provider provider = {.source.ptr = s, .read_callback = body};
    nghttp2_submit_request(session_of(c->connection), NULL, headers, 6, &provider, c);
}

void receive(Connection *connection) {
    static uint8_t input[1 << 20];
    ssize_t bytes = read(connection->socket, input, sizeof input);
    if (bytes <= 0 || nghttp2_session_mem_recv(session_of(connection), input, bytes) < 0) errx(1, "a connection has ended");
}
