//! Redis programs whose cost must not depend on the length of a pipeline or the number of other keys.

use crate::{
    redis::{connect, start, text},
    support::Folder,
    watch_http::{Stream, metric},
};

#[test]
fn pipelined_counters_share_their_commits() {
    let folder = Folder::new();
    let node = start(&folder);
    let mut line = connect(&node);
    let mut watch = Stream::open(&node, "key=a");
    let before = metric(&node, "matrixkv_entries_applied_total");
    line.send("INCR a\r\nINCRBY b 2\r\nEXPIRE b 900\r\n".repeat(500).as_bytes());
    for count in 1..=500 {
        let replies = [line.reply(), line.reply(), line.reply()].concat();
        assert_eq!(replies, format!(":{count}\r\n:{}\r\n:1\r\n", 2 * count));
        assert_eq!(watch.next(), [format!("a={count}")]);
    }
    let entries = metric(&node, "matrixkv_entries_applied_total") - before;
    assert!(entries < 150, "1,500 commands have taken {entries} entries");

    // A command that fails changes nothing, and those around it take effect.
    line.send(format!("DECR a\r\nINCRBY a {}\r\nINCR a\r\nEXPIRE c 9\r\nINCR c\r\nTTL c\r\n", i64::MAX).as_bytes());
    let overflow = "-ERR increment or decrement would overflow\r\n";
    for expected in [":499\r\n", overflow, ":500\r\n", ":0\r\n", ":1\r\n", ":-1\r\n"] {
        assert_eq!(line.reply(), expected);
    }
    let before = metric(&node, "matrixkv_entries_applied_total");
    line.send(format!("INCRBY a {}\r\n{}GET a\r\n", i64::MAX, "INCR a\r\n".repeat(200)).as_bytes());
    assert_eq!(line.reply(), overflow);
    (501..=700).for_each(|count| assert_eq!(line.reply(), format!(":{count}\r\n")));
    assert_eq!(line.reply(), text("700"));
    let entries = metric(&node, "matrixkv_entries_applied_total") - before;
    assert!(entries < 40, "the commands behind a failed one have taken {entries} entries");
    line.send(b"SET d x\r\nINCR d\r\nEXPIRE d 900\r\n");
    for expected in ["+OK\r\n", "-ERR value is not an integer or out of range\r\n", ":1\r\n"] {
        assert_eq!(line.reply(), expected);
    }
}

#[test]
fn a_scan_with_a_prefix_reads_only_that_prefix() {
    let folder = Folder::new();
    let node = start(&folder);
    let mut line = connect(&node);
    let others: String = (0..100).map(|number| format!(" a{number} 1 z{number} 1")).collect();
    assert_eq!(line.ask(&format!("MSET m*1 1 m*2 1 m*x 1 mm 1{others}")), "+OK\r\n");
    let page = format!("*2\r\n{}*2\r\n{}{}", text("0"), text("m*1"), text("m*2"));
    assert_eq!(line.ask("SCAN 0 MATCH m\\*[0-9]*"), page);
    assert_eq!(line.ask("SCAN 0 MATCH n*"), format!("*2\r\n{}*0\r\n", text("0")));
    assert_eq!(line.ask("KEYS z99"), format!("*1\r\n{}", text("z99")));
}
