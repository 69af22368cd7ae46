/* Between the load of main.c and a protocol: http.c, grpc.c or resp.c. */
#define _GNU_SOURCE
#include <err.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

/* A value begins with a head: the number of its key, and the stamp of its write, which is the time in microseconds. Its other
 * bytes are those of values[stamp % VALUES]. The head's length is a multiple of three, so base64 can encode it apart. */
#define KEY_FORMAT "bench-%09ld"
#define HEAD_FORMAT "%08ld%016ld"
enum { KEY_BYTES = 15, HEAD_BYTES = 24, VALUE_BYTES = 1000, VALUES = 997 };
extern char values[VALUES][VALUE_BYTES + 1];

typedef struct Caller Caller;

/* A connection. Several callers may share it, if its protocol allows that. */
typedef struct {
    int socket;
    /* The caller that has used it last. */
    Caller *last;
    void *state;
} Connection;

/* A caller, with its one request under way. */
struct Caller {
    Connection *connection;
    /* A read wants `rows` keys from `key` on. A transaction demands that `key` exists, and gives it and `second` half a value each. */
    enum { SET, READ, TXN } kind;
    long key, second, rows;
    /* Only in gRPC: the range of a read has so many keys, and `rows` is its limit. With 0 it has just the rows. */
    long range_keys;
    /* The stamp of a set. A set replaces all values with a stamp below `floor`, and a get must find none of those. */
    long stamp, floor;
    /* Only in gRPC: a set with a revision demands that its key was last changed then, and each answer has the key's new one. */
    long revision;
    double began;
    void *state;
    size_t answer_bytes;
    char answer[1 << 18];
};

typedef enum { UNFINISHED, RIGHT, WRONG } Answer;

/* The stamp in this head of a row that `c` has read, or -1 if the head is of another key, or outdated. */
long stamp_of(const Caller *c, long key, const char *head);
/* The request of `c` has ended. This may send its next one. */
void take_answer(Caller *c, Answer answer);

/* Called once, when `values` is filled. */
void prepare(void);
/* The request leaves at the next `flush`, at the latest. */
void send_request(Caller *c);
void flush(Connection *connection);
/* Reads what has arrived, and calls `take_answer` for each whole answer. */
void receive(Connection *connection);
/* Only in gRPC: watches all keys with their previous values, and counts the events in `watched_events`. */
void watch(Connection *connection) __attribute__((weak));
extern long watched_events;
