<?php
// usage: smoke.php PORT USER TOKEN. The commands of a small program, with phpredis.
function check(string $what, bool $holds): void {
    if (!$holds) {
        fwrite(STDERR, "$what\n");
        exit(1);
    }
}

[, $port, $user, $token] = $argv;
$store = new Redis();
$store->connect("127.0.0.1", (int) $port);
$store->auth([$user, $token]);

[$key, $bytes] = ["app:\xff\0", "\xff\xfe\0\r\n\x80"];
$store->set($key, $bytes);
check("bytes", $store->get($key) === $bytes);

check("SET XX", $store->set("app:text", "no", ["xx"]) === false);
check("SET NX", $store->set("app:text", "one", ["nx", "ex" => 100]) === true);
check("SET NX again", $store->set("app:text", "two", ["nx"]) === false);
$left = $store->ttl("app:text");
check("TTL", $left > 90 && $left <= 100);
check("APPEND", $store->append("app:text", " more") === 8);
check("EXPIRE", $store->expire("app:text", 1000) && $store->ttl("app:text") > 900);

check("INCR", $store->incr("app:number") === 1);
$store->mset(["app:a" => 1, "app:b" => 2]);
check("MGET", $store->mget(["app:a", "app:missing", "app:b"]) === ["1", false, "2"]);

$pipeline = $store->pipeline();
for ($i = 0; $i < 100; $i++) {
    $pipeline->incr("app:number");
}
check("a pipeline", $pipeline->exec() === range(2, 101));

$store->setOption(Redis::OPT_SCAN, Redis::SCAN_RETRY);
[$cursor, $found] = [null, []];
while (($page = $store->scan($cursor, "app:*", 2)) !== false) {
    $found = [...$found, ...$page];
}
check("SCAN", count($found) === 5);
check("DEL", $store->del([...$found, "app:missing"]) === 5);

$store->set("app:short", "one", ["px" => 100]);
while ($store->get("app:short") !== false) {
    usleep(10000);
}
$pushed = $store->lPush("app:list", "one");
check("an error", $pushed === false && str_contains($store->getLastError(), "unknown command 'LPUSH'"));
$store->close();
