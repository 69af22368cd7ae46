// usage: smoke PORT USER TOKEN. The commands of a small program, with hiredis.
#include <assert.h>
#include <hiredis/hiredis.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

static redisContext *store;

static int is_text(redisReply *reply, const char *text, size_t length) {
    int same = (reply->type == REDIS_REPLY_STRING || reply->type == REDIS_REPLY_STATUS) && reply->len == length &&
               memcmp(reply->str, text, length) == 0;
    freeReplyObject(reply);
    return same;
}

static int is_nil(redisReply *reply) {
    int type = reply->type;
    freeReplyObject(reply);
    return type == REDIS_REPLY_NIL;
}

static long long number(redisReply *reply) {
    assert(reply->type == REDIS_REPLY_INTEGER);
    long long found = reply->integer;
    freeReplyObject(reply);
    return found;
}

#define TEXT(text) text, sizeof(text) - 1
#define ASK(...) ((redisReply *)redisCommand(store, __VA_ARGS__))

int main(int count, char **args) {
    assert(count == 4);
    store = redisConnect("127.0.0.1", atoi(args[1]));
    assert(store && !store->err);
    assert(is_text(ASK("AUTH %s %s", args[2], args[3]), TEXT("OK")));

    const char bytes[] = "\xff\xfe\0\r\n\x80";
    assert(is_text(ASK("SET %b %b", TEXT("app:\xff\0"), TEXT(bytes)), TEXT("OK")));
    assert(is_text(ASK("GET %b", TEXT("app:\xff\0")), TEXT(bytes)));

    assert(is_nil(ASK("SET app:text no XX")));
    assert(is_text(ASK("SET app:text one NX EX 100"), TEXT("OK")));
    assert(is_nil(ASK("SET app:text two NX")));
    long long left = number(ASK("TTL app:text"));
    assert(left > 90 && left <= 100);
    assert(number(ASK("APPEND app:text %s", " more")) == 8);
    assert(number(ASK("EXPIRE app:text 1000")) == 1);
    assert(number(ASK("TTL app:text")) > 900);

    assert(number(ASK("INCR app:number")) == 1);
    assert(is_text(ASK("MSET app:a 1 app:b 2"), TEXT("OK")));
    redisReply *several = ASK("MGET app:a app:missing app:b");
    assert(several->elements == 3 && several->element[1]->type == REDIS_REPLY_NIL);
    assert(strcmp(several->element[0]->str, "1") == 0 && strcmp(several->element[2]->str, "2") == 0);
    freeReplyObject(several);

    for (int i = 0; i < 100; i++) redisAppendCommand(store, "INCR app:number");
    for (int i = 0; i < 100; i++) {
        redisReply *reply;
        assert(redisGetReply(store, (void **)&reply) == REDIS_OK && number(reply) == i + 2);
    }

    size_t found = 0;
    char cursor[32] = "0";
    do {
        redisReply *page = ASK("SCAN %s MATCH app:* COUNT 2", cursor);
        assert(page->elements == 2 && page->element[0]->len < sizeof cursor);
        strcpy(cursor, page->element[0]->str);
        found += page->element[1]->elements;
        freeReplyObject(page);
    } while (strcmp(cursor, "0") != 0);
    assert(found == 5);
    assert(number(ASK("DEL app:a app:b app:text app:number app:missing %b", TEXT("app:\xff\0"))) == 5);

    assert(is_text(ASK("SET app:short one PX 100"), TEXT("OK")));
    while (!is_nil(ASK("GET app:short"))) usleep(10000);
    redisReply *refused = ASK("LPUSH app:list one");
    assert(refused->type == REDIS_REPLY_ERROR && strstr(refused->str, "unknown command 'LPUSH'"));
    freeReplyObject(refused);
    redisFree(store);
}
