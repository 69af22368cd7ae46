/* Between the load of main.c and a protocol: http.c or grpc.c. */
#define _GNU_SOURCE
#include <err.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

/* Key n has the value n % VALUES, so that each one that is read can be checked. */
#define KEY_FORMAT "bench-%09ld"
enum { KEY_BYTES = 15, VALUE_BYTES = 1000, VALUES = 997 };
extern char values[VALUES][VALUE_BYTES + 1];

/* A connection, with its one request under way. */
typedef struct {
    int socket;
    /* A read wants `rows` keys from `key` on. A transaction demands that `key` exists, and gives it and `second` half a value each. */
    enum { SET, READ, TXN } kind;
    long key, second, rows;
    double began;
    void *session;
    size_t answer_bytes;
    char answer[1 << 18];
} Connection;

typedef enum { UNFINISHED, RIGHT, WRONG } Answer;

/* Called once, when `values` is filled. */
void prepare(void);
void send_request(Connection *c);
/* Reads what has arrived. */
Answer receive(Connection *c);
