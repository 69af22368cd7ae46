/* Asks MatrixKV by the Redis protocol. The requests of callers that share a connection form a pipeline. It has no scans or
 * transactions. */
#include "client.h"

enum { CALLERS_MAX = 1024, MESSAGE_BYTES_MAX = VALUE_BYTES + 100 };

typedef struct {
    /* A ring of the callers that wait, in the order of their requests. */
    Caller *waiting[CALLERS_MAX];
    long sent, answered;
    char output[CALLERS_MAX * MESSAGE_BYTES_MAX], input[CALLERS_MAX * MESSAGE_BYTES_MAX];
    size_t output_bytes, input_bytes;
} Pipeline;

static Pipeline *pipeline_of(Connection *connection) {
    return connection->state ? connection->state : (connection->state = calloc(1, sizeof(Pipeline)));
}

void prepare(void) {}

void send_request(Caller *c) {
    Pipeline *p = pipeline_of(c->connection);
    if (c->kind == TXN || c->rows > 1) errx(2, "the Redis protocol is asked only for sets and gets");
    if (p->sent - p->answered == CALLERS_MAX) errx(2, "too many callers share a connection");
    p->waiting[p->sent++ % CALLERS_MAX] = c;
    char *at = p->output + p->output_bytes;
    at += sprintf(at, "%s\r\n$%d\r\n" KEY_FORMAT "\r\n", c->kind == SET ? "*3\r\n$3\r\nSET" : "*2\r\n$3\r\nGET", KEY_BYTES, c->key);
    if (c->kind == SET)
        at += sprintf(at, "$%d\r\n" HEAD_FORMAT "%s\r\n", VALUE_BYTES, c->key, c->stamp, values[c->stamp % VALUES] + HEAD_BYTES);
    p->output_bytes = at - p->output;
}

void flush(Connection *connection) {
    Pipeline *p = pipeline_of(connection);
    if (p->output_bytes && write(connection->socket, p->output, p->output_bytes) != p->output_bytes) err(1, "write");
    p->output_bytes = 0;
}

static int has_value(Caller *c, const char *value) {
    long stamp = stamp_of(c, c->key, value);
    return stamp >= 0 && !memcmp(value + HEAD_BYTES, values[stamp % VALUES] + HEAD_BYTES, VALUE_BYTES - HEAD_BYTES);
}

void receive(Connection *connection) {
    Pipeline *p = pipeline_of(connection);
    ssize_t bytes = read(connection->socket, p->input + p->input_bytes, sizeof p->input - p->input_bytes);
    if (bytes <= 0) errx(1, "a connection has ended");
    char *reply = p->input, *end = p->input + p->input_bytes + bytes;
    for (char *line_end; (line_end = memchr(reply, '\n', end - reply));) {
        long length = *reply == '$' ? atol(reply + 1) : -1;
        char *value = line_end + 1, *next = length < 0 ? value : value + length + 2;
        if (next > end) break;
        if (p->answered == p->sent) errx(1, "a reply has no request");
        Caller *c = p->waiting[p->answered++ % CALLERS_MAX];
        int is_right = c->kind == SET ? !strncmp(reply, "+OK\r", 4) : length == VALUE_BYTES && has_value(c, value);
        take_answer(c, is_right ? RIGHT : WRONG);
        reply = next;
    }
    memmove(p->input, reply, p->input_bytes = end - reply);
}
