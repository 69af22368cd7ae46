// usage: smoke.js PORT USER TOKEN. The commands of a small program, with node-redis.
const assert = require("assert/strict");
const { setTimeout } = require("timers/promises");
const { commandOptions, createClient } = require("redis");

async function main() {
    const [port, username, password] = process.argv.slice(2);
    const store = createClient({ socket: { port: Number(port) }, username, password });
    await store.connect();
    const inBytes = commandOptions({ returnBuffers: true });

    const [key, bytes] = [Buffer.from("app:\xff\0", "latin1"), Buffer.from("\xff\xfe\0\r\n\x80", "latin1")];
    await store.set(key, bytes);
    assert.deepEqual(await store.get(inBytes, key), bytes);

    assert.equal(await store.set("app:text", "no", { XX: true }), null);
    assert.equal(await store.set("app:text", "one", { NX: true, EX: 100 }), "OK");
    assert.equal(await store.set("app:text", "two", { NX: true }), null);
    const left = await store.ttl("app:text");
    assert(left > 90 && left <= 100);
    assert.equal(await store.append("app:text", " more"), 8);
    assert(await store.expire("app:text", 1000));
    assert((await store.ttl("app:text")) > 900);

    assert.equal(await store.incr("app:number"), 1);
    await store.mSet({ "app:a": "1", "app:b": "2" });
    assert.deepEqual(await store.mGet(["app:a", "app:missing", "app:b"]), ["1", null, "2"]);

    // The client sends commands of the same moment as a pipeline.
    const numbers = await Promise.all(Array.from({ length: 100 }, () => store.incr("app:number")));
    assert.deepEqual(numbers, Array.from({ length: 100 }, (_, i) => i + 2));

    const found = [];
    let cursor = 0;
    do {
        const page = await store.scan(inBytes, cursor, { MATCH: "app:*", COUNT: 2 });
        cursor = Number(page.cursor);
        found.push(...page.keys);
    } while (cursor !== 0);
    assert.equal(found.length, 5);
    assert.equal(await store.del([...found, "app:missing"]), 5);

    await store.set("app:short", "one", { PX: 100 });
    while ((await store.get("app:short")) !== null) await setTimeout(10);
    await assert.rejects(store.lPush("app:list", "one"), /unknown command 'LPUSH'/);
    await store.quit();
}

main();
