//! Invalid requests. Each must get the expected error, and the key's model verifies that it changed nothing.

use bytes::Bytes;
use matrixkv::types::Rng;

use crate::{client::http::Request, knobs::pick};

/// One byte more than the maximum key length.
const LONG_KEY_BYTES: usize = 4097;

/// Invalid commands, each with the start of its error. `KEY` stands for a key, and `LONG` for one that is too long.
const COMMANDS: [(&str, &str); 44] = [
    ("GET", "ERR wrong number"),
    ("MGET", "ERR wrong number"),
    ("SET KEY", "ERR wrong number"),
    ("MSET KEY wrong KEY", "ERR wrong number"),
    ("MSETNX KEY wrong other", "ERR wrong number"),
    ("RENAME commands/missing KEY", "ERR no such key"),
    ("COPY KEY KEY", "ERR source and destination objects are the same"),
    ("EVAL return 2 KEY", "ERR Number of keys"),
    ("EVAL return( 1 KEY", "ERR Error compiling script"),
    ("EVAL redis.call('SET',ARGV[1],'wrong') 0 KEY", "ERR"),
    ("EVAL_RO redis.call('SET',KEYS[1],'wrong') 1 KEY", "ERR"),
    ("EVALSHA 0123456789012345678901234567890123456789 1 KEY", "NOSCRIPT"),
    ("SET KEY wrong NX XX", "ERR syntax"),
    ("SET KEY wrong EX", "ERR syntax"),
    ("SET KEY wrong EX 5 KEEPTTL", "ERR syntax"),
    ("SET KEY wrong PX 0", "ERR invalid expire time"),
    ("SET KEY wrong EX 9223372036854775807", "ERR invalid expire time"),
    ("SETEX KEY -1 wrong", "ERR invalid expire time"),
    ("GETEX KEY EX", "ERR syntax"),
    ("EXPIRE KEY soon", "ERR value is not an integer"),
    ("EXPIRE KEY 0 NX GT", "ERR NX and XX"),
    ("EXPIRE KEY 0 NOW", "ERR Unsupported option"),
    ("INCRBY KEY 01", "ERR value is not an integer"),
    ("DECRBY KEY -9223372036854775808", "ERR decrement would overflow"),
    ("INCRBYFLOAT KEY nan", "ERR value is not a valid float"),
    ("SETRANGE KEY -1 wrong", "ERR offset is out of range"),
    ("SET LONG wrong", "ERR key: 4097 bytes"),
    ("LPUSH KEY wrong", "ERR unknown command"),
    ("FLUSHALL help", "ERR syntax"),
    ("SCAN first", "ERR invalid cursor"),
    ("SCAN 1", "ERR this node does not know the cursor"),
    ("SCAN 0 COUNT 0", "ERR syntax"),
    ("SCAN 0 MATCH", "ERR syntax"),
    ("SCAN 0 ORDER up", "ERR syntax"),
    ("SELECT", "ERR wrong number"),
    ("EXEC", "ERR EXEC without MULTI"),
    ("DISCARD", "ERR DISCARD without MULTI"),
    ("WATCH", "ERR wrong number"),
    ("HELLO 4", "NOPROTO"),
    ("HELLO 3 LOUDLY", "ERR Syntax error in HELLO"),
    ("CLIENT KILL", "ERR unknown subcommand"),
    ("CLIENT SETNAME LONG", "ERR name: 4097 bytes"),
    ("HELLO 2 SETNAME LONG", "ERR name: 4097 bytes"),
    ("KEYS STARS", "ERR pattern: 16385 bytes"),
];

/// The last bytes that a client sends on a connection, the start of each reply, and whether the node then closes it.
const ENDINGS: [(&str, &[&str], bool); 7] = [
    ("QUIT\r\nSET KEY wrong\r\n", &["OK"], true),
    ("POST / HTTP/1.1\r\nHost: node\r\n\r\nSET KEY wrong\r\n", &["ERR Protocol error: this is HTTP"], true),
    ("Host: node\r\nSET KEY wrong\r\n", &["ERR this is HTTP"], true),
    ("PING\r\n*1\r\n:1\r\nSET KEY wrong\r\n", &["PONG", "ERR Protocol error"], true),
    ("*3\r\n$3\r\nSET\r\n$-5\r\nKEY\r\n", &["ERR Protocol error"], true),
    ("*x\r\nSET KEY wrong\r\n", &["ERR Protocol error"], true),
    ("MULTI\r\nSET KEY wrong\r\nRESET\r\nEXEC\r\n", &["OK", "QUEUED", "RESET", ""], false),
];

/// Method and path, headers, body, and the expected status.
type Wrong = (&'static str, &'static [(&'static str, &'static str)], &'static str, u16);

/// Invalid HTTP requests. `KEY` and `LONG` have the same meaning as in [`COMMANDS`].
const REQUESTS: [Wrong; 69] = [
    ("POST /set", &[], "", 400),
    ("POST /set", &[], r#"["KEY"]"#, 400),
    ("POST /set", &[], r#"{"key":"KEY"}"#, 400),
    ("POST /set", &[], r#"{"key":"KEY","value":1}"#, 400),
    ("POST /set", &[], r#"{"key":"KEY","value":"wrong","valeu":""}"#, 400),
    ("POST /set", &[], r#"{"key":"KEY","value":"wrong"} and"#, 400),
    ("POST /set", &[], r#"{"key":"LONG","value":"wrong"}"#, 400),
    ("POST /delete", &[], r#"{"key":""}"#, 400),
    ("PUT /set", &[], r#"{"key":"KEY","value":"wrong"}"#, 405),
    ("POST /get?key=KEY", &[], "", 405),
    ("GET /get", &[], "", 400),
    ("GET /get?key=KEY&key=KEY", &[], "", 400),
    ("GET /get?keey=KEY", &[], "", 400),
    ("GET /get?key=+%ff", &[], "", 400),
    ("GET /get?key=%2", &[], "", 400),
    ("GET /nothing", &[], "", 404),
    ("PATCH /kv/KEY", &[], "wrong", 405),
    ("PUT /kv/LONG", &[], "wrong", 400),
    ("PUT /kv/KEY%2", &[], "wrong", 400),
    ("PUT /kv/KEY?", &[], "wrong", 400),
    ("PUT /kv/KEY?ttl=0s", &[], "wrong", 400),
    ("DELETE /kv/KEY?ttl=1s", &[], "", 400),
    ("PUT /kv/KEY", &[("if-match", "17")], "wrong", 400),
    ("PUT /kv/KEY", &[("if-none-match", "17")], "wrong", 400),
    ("PUT /kv/KEY", &[("if-match", "W/\"17\", \"other\"")], "wrong", 412),
    ("PUT /kv/KEY", &[("if-unmodified-since", "Sat, 29 Oct 1994 19:43:31 GMT")], "wrong", 400),
    ("PUT /kv/KEY", &[("content-range", "bytes 2-6/10")], "wrong", 400),
    ("PUT /kv/KEY", &[("content-encoding", "gzip")], "wrong", 415),
    ("PUT /kv/KEY", &[("idempotency-key", "1"), ("idempotency-key", "2")], "wrong", 400),
    ("PUT /kv/KEY?ttl=1s&ttl=1h", &[], "wrong", 400),
    ("DELETE /kv/KEY", &[], "wrong", 400),
    ("GET /kv/KEY", &[("if-match", "17")], "", 400),
    ("GET /kv/KEY", &[("expect", "200-ok")], "", 417),
    ("POST /set", &[("ttl", "1s")], r#"{"key":"KEY","value":"wrong"}"#, 400),
    ("POST /set?nx=1", &[], r#"{"key":"KEY","value":"wrong"}"#, 400),
    ("POST /set", &[], r#"{"key":"other","key":"KEY","value":"wrong"}"#, 400),
    ("POST /delete?ttl=1s", &[], r#"{"key":"KEY"}"#, 400),
    ("POST /split?dry-run=true", &[], r#"{"key":"KEY"}"#, 400),
    ("POST /split", &[("if-match", "*")], r#"{"key":"KEY"}"#, 400),
    ("POST /config", &[], "\u{feff}{}", 400),
    ("POST /export?from=other", &[], "KEY", 400),
    ("GET /status?t=1&canstop=node1", &[], "", 400),
    ("GET /scan?start=KEY&start-base64=YQ%3D%3D", &[], "", 400),
    ("GET /scan", &[], r#"{"start":"KEY"}"#, 400),
    ("GET /version", &[("if-match", "\"17\"")], "", 412),
    ("GET /version", &[("if-match", "17")], "", 400),
    ("GET /version", &[("if-none-match", "*")], "", 304),
    ("HEAD /version?probe=1", &[], "", 200),
    ("DELETE /kv/KEY", &[("if-match", "*"), ("if-none-match", "*")], "", 400),
    ("PUT /kv/KEY", &[("idempotency-key", "")], "wrong", 400),
    ("GET /txn", &[], "", 405),
    ("POST /txn", &[], r#"{"then":[{"op":"set","key":"KEY","value":"wrong"},{"op":"frob","key":"KEY"}]}"#, 400),
    ("POST /txn", &[], r#"{"then":[{"op":"set","key":"KEY","value":"wrong"},{"op":"get","key":"LONG"}]}"#, 400),
    ("POST /txn", &[], r#"{"if":[{"key":"KEY"}],"then":[{"op":"delete","key":"KEY"}]}"#, 400),
    ("POST /txn", &[], r#"{"then":[{"op":"delete","key":"KEY","value":"wrong"}]}"#, 400),
    ("POST /txn?ttl=1s", &[], r#"{"then":[{"op":"set","key":"KEY","value":"wrong"}]}"#, 400),
    ("GET /scan?consistent=perhaps", &[], "", 400),
    ("GET /scan?cut=first", &[], "", 400),
    ("POST /scan", &[], "", 405),
    ("GET /scan?limit=0", &[], "", 400),
    ("GET /scan?start=b&end=a", &[], "", 400),
    ("GET /scan?start=LONG", &[], "", 400),
    ("GET /scan?start-base64=!", &[], "", 400),
    ("GET /scan?from=KEY", &[], "", 400),
    ("GET /export?start=KEY", &[], "", 400),
    ("GET /export?bytes=0", &[], "", 400),
    ("GET /export?from=%5Cq", &[], "", 400),
    ("GET /export?from=KEY&view=1", &[], "", 400),
    ("GET /export?from=KEY&view=0.0.0", &[], "", 400),
];

/// Draws an invalid command on `key`, and returns it with the start of its error.
pub(super) fn command(rng: &mut Rng, key: &Bytes) -> (Vec<Bytes>, &'static str) {
    let (text, error) = pick(rng, &COMMANDS);
    let word = |word| match word {
        "KEY" => key.clone(),
        "LONG" => "k".repeat(LONG_KEY_BYTES).into(),
        "STARS" => "*".repeat((16 << 10) + 1).into(),
        _ => Bytes::from(word),
    };
    (text.split(' ').map(word).collect(), error)
}

/// Draws an invalid request for `key`, and returns it with its expected status. `key` must need no escaping.
pub(super) fn request(rng: &mut Rng, key: &str) -> (Request, u16) {
    let (line, headers, body, status) = pick(rng, &REQUESTS);
    let (method, path) = line.split_once(' ').expect("a path follows the method");
    let fill = |text: &str| text.replace("KEY", key).replace("LONG", &"k".repeat(LONG_KEY_BYTES));
    let headers = headers.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
    (Request { headers, ..Request::new(method, fill(path), fill(body)) }, status)
}

/// Draws one of [`ENDINGS`] for `key`, which must contain no spaces.
pub(super) fn ending(rng: &mut Rng, key: &str) -> (String, &'static [&'static str], bool) {
    let (text, replies, is_closed) = pick(rng, &ENDINGS);
    (text.replace("KEY", key), replies, is_closed)
}
