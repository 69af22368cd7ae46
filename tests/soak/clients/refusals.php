<?php
// usage: refusals.php PORT PORT. phpredis returns false for most errors, and this program goes on as Laravel does.
function check(string $what, bool $holds): void {
    if (!$holds) {
        fwrite(STDERR, "$what\n");
        exit(1);
    }
}

[$store, $cache] = [new Redis(), new Redis()];
$store->connect("127.0.0.1", (int) $argv[1]);
$cache->connect("127.0.0.1", (int) $argv[2]);
$store->mset(["php:a" => 1, "php:b" => 2, "php:c" => 3]);

$cache->select(1);
try {
    $cache->flushDb();
    check("FLUSHDB after a refused SELECT raises no exception", false);
} catch (RedisException $error) {
    check("the error names no setting", str_contains($error->getMessage(), "REDIS_CACHE_DB"));
}
$cache->select(0);

$store->watch(["php:a", str_repeat("k", 5000)]);
$store->multi()->del("php:a")->exec();

[$cursor, $found, $turn] = [null, [], 0];
while (($page = [$store, $cache][$turn++ % 2]->scan($cursor, "php:*", 1)) !== false) {
    $found = [...$found, ...$page];
}
check("a SCAN over both nodes misses a key", $found === ["php:a", "php:b", "php:c"]);
