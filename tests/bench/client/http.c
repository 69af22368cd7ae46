/* Asks MatrixKV by HTTP, or with -DETCD=1 etcd's gateway, which has keys and values in base64. */
#include "client.h"

#ifndef ETCD
#define ETCD 0
#endif

typedef char Key[2 * KEY_BYTES];
/* The encoded bytes of each value behind its head, and its first half. */
static char tails[VALUES][2 * VALUE_BYTES], halves[VALUES][VALUE_BYTES];
static size_t tail_bytes;
static const char digits[] = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";

/* Writes the bytes as a string of the store's JSON has them. */
static char *encode(char *out, const char *bytes, int length) {
    char *at = ETCD ? out : mempcpy(out, bytes, length);
    for (; ETCD && length > 0; bytes += 3, length -= 3) {
        int bits = bytes[0] << 16 | (length > 1 ? bytes[1] << 8 : 0) | (length > 2 ? bytes[2] : 0);
        for (int place = 0; place < 4; place++) *at++ = place > length ? '=' : digits[bits >> (18 - 6 * place) & 63];
    }
    *at = 0;
    return out;
}

/* Reads the head of a value. Returns the text behind it. */
static char *decode_head(char *head, char *text) {
    if (!ETCD) return memcpy(head, text, HEAD_BYTES), text + HEAD_BYTES;
    for (int at = 0; at < HEAD_BYTES; at += 3) {
        int bits = 0;
        for (int place = 0; place < 4; place++) bits = bits << 6 | (strchrnul(digits, *text++) - digits);
        for (int place = 0; place < 3; place++) head[at + place] = bits >> (16 - 8 * place);
    }
    return text;
}

static char *key_of(Key out, long n) {
    Key plain;
    return encode(out, plain, sprintf(plain, KEY_FORMAT, n));
}

void prepare(void) {
    for (int n = 0; n < VALUES; n++) {
        tail_bytes = strlen(encode(tails[n], values[n] + HEAD_BYTES, VALUE_BYTES - HEAD_BYTES));
        encode(halves[n], values[n], VALUE_BYTES / 2);
    }
}

#define PAIR "\"key\":\"%s\",\"value\":\"%s\""
#define OWN_TXN "{\"if\":[{\"key\":\"%s\",\"exists\":true}],\"then\":[{\"op\":\"set\"," PAIR "},{\"op\":\"set\"," PAIR "}]}"
#define ETCD_TXN                                                                \
    "{\"compare\":[{\"key\":\"%s\",\"result\":\"GREATER\",\"version\":\"0\"}]," \
    "\"success\":[{\"request_put\":{" PAIR "}},{\"request_put\":{" PAIR "}}]}"

void send_request(Caller *c) {
    char query[128], body[3 * VALUE_BYTES], request[4 * VALUE_BYTES];
    const char *path = query;
    Key key, other;
    int bytes = 0;
    key_of(key, c->key);
    if (c->kind == SET) {
        path = ETCD ? "/v3/kv/put" : "/set";
        char head[2 * HEAD_BYTES], encoded[2 * HEAD_BYTES];
        encode(encoded, head, sprintf(head, HEAD_FORMAT, c->key, c->stamp));
        bytes = sprintf(body, "{\"key\":\"%s\",\"value\":\"%s%s\"}", key, encoded, tails[c->stamp % VALUES]);
    } else if (c->kind == TXN) {
        path = ETCD ? "/v3/kv/txn" : "/txn";
        key_of(other, c->second);
        bytes = sprintf(body, ETCD ? ETCD_TXN : OWN_TXN, key, key, halves[c->stamp % VALUES], other, halves[c->stamp % VALUES]);
    } else if (ETCD) {
        path = "/v3/kv/range";
        bytes = c->rows == 1 ? sprintf(body, "{\"key\":\"%s\"}", key)
                             : sprintf(body, "{\"key\":\"%s\",\"range_end\":\"%s\"}", key, key_of(other, c->key + c->rows));
    } else if (c->rows == 1) {
        sprintf(query, "/get?key=%s", key);
    } else {
        sprintf(query, "/scan?start=%s&end=%s&limit=%ld", key, key_of(other, c->key + c->rows), c->rows);
    }
    bytes = bytes ? sprintf(request, "POST %s HTTP/1.1\r\nHost: bench\r\nContent-Length: %d\r\n\r\n%s", path, bytes, body)
                  : sprintf(request, "GET %s HTTP/1.1\r\nHost: bench\r\n\r\n", path);
    c->connection->last = c;
    if (write(c->connection->socket, request, bytes) != bytes) err(1, "write");
}

/* The body of the answer, once all of it has come. */
static char *body_of(char *answer, char *end) {
    char *body = strstr(answer, "\r\n\r\n");
    if (!body) return NULL;
    body += 4;
    for (char *line = answer; line < body; line = strchr(line, '\n') + 1)
        if (!strncasecmp(line, "content-length:", 15)) return end - body < atol(line + 15) ? NULL : body;
    /* It comes in chunks. The JSON has no empty line, so one ends the answer. */
    if (end == body || strcmp(end - 4, "\r\n\r\n")) return NULL;
    char *joined = body, *at = body;
    for (long bytes; (bytes = strtol(at, &at, 16)) > 0; at += bytes + 4, joined += bytes) memmove(joined, at + 2, bytes);
    *joined = 0;
    return body;
}

/* The text behind the next field with this `start`, if the field has the `wanted` string. */
static char *behind(char *json, const char *start, const char *wanted) {
    size_t bytes = strlen(wanted);
    if (!json || !(json = strstr(json, start))) return NULL;
    json += strlen(start);
    return !strncmp(json, wanted, bytes) && json[bytes] == '"' ? json + bytes : NULL;
}

static int has_rows(Caller *c, char *json) {
    Key key;
    for (long n = c->key; n < c->key + c->rows; n++) {
        char head[HEAD_BYTES], *value = behind(json, "\"key\":\"", key_of(key, n));
        if (!value || !(value = strstr(value, "\"value\":\""))) return 0;
        if (c->answer + c->answer_bytes - value < HEAD_BYTES + (long)tail_bytes) return 0;
        json = decode_head(head, value + strlen("\"value\":\""));
        long stamp = stamp_of(c, n, head);
        if (stamp < 0 || memcmp(json, tails[stamp % VALUES], tail_bytes) || *(json += tail_bytes) != '"') return 0;
    }
    return !strstr(json, "\"value\":\"");
}

static Answer read_answer(Caller *c) {
    ssize_t bytes = read(c->connection->socket, c->answer + c->answer_bytes, sizeof c->answer - 1 - c->answer_bytes);
    if (bytes <= 0) errx(1, "a connection has ended, or an answer is too long");
    c->answer[c->answer_bytes += bytes] = 0;
    char *body = body_of(c->answer, c->answer + c->answer_bytes);
    if (!body) return UNFINISHED;
    if (strncmp(c->answer, "HTTP/1.1 200 ", 13)) return WRONG;
    if (c->kind == TXN) return strstr(body, ETCD ? "\"succeeded\":true" : "\"branch\":\"then\"") ? RIGHT : WRONG;
    return c->kind == SET || has_rows(c, body) ? RIGHT : WRONG;
}

void flush(Connection *connection) {}

void receive(Connection *connection) {
    if (!connection->last) errx(1, "a connection has ended");
    Answer answer = read_answer(connection->last);
    if (answer != UNFINISHED) take_answer(connection->last, answer);
}
