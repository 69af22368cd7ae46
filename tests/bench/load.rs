//! What the load programs in Rust share. Keys, values and the printed line are those of `client/main.c`.

use std::time::Duration;

const HEAD_BYTES: usize = 24;
const VALUE_BYTES: usize = 1000;

/// The eight bytes that fill the value with this stamp.
fn filler(stamp: u64) -> String {
    format!("{:08}", stamp % 997 * 7919)
}

pub fn key(number: u64) -> String {
    format!("bench-{number:09}")
}

pub fn value(key: u64, stamp: u64) -> String {
    format!("{key:08}{stamp:016}") + &filler(stamp).repeat((VALUE_BYTES - HEAD_BYTES) / 8)
}

/// It builds no value to compare with, since this program shares its cores with the nodes.
pub fn is_value_of(key: u64, found: &[u8]) -> bool {
    let Some((head, rest)) = found.split_at_checked(HEAD_BYTES).filter(|_| found.len() == VALUE_BYTES) else {
        return false;
    };
    let number = |digits| str::from_utf8(digits).ok()?.parse::<u64>().ok();
    let has_filler = |stamp| rest.starts_with(filler(stamp).as_bytes()) && rest.starts_with(&rest[8..]);
    number(&head[..8]) == Some(key) && number(&head[8..]).is_some_and(has_filler)
}

/// Prints the result, from the time of each request and whether its answer was right.
pub fn report(mut requests: Vec<(Duration, bool)>, took: Duration) {
    requests.sort_unstable();
    let (count, wrong) = (requests.len(), requests.iter().filter(|(_, is_right)| !is_right).count());
    let millis = |percent: usize| requests[count * percent / 100].0.as_secs_f64() * 1000.0;
    println!("{count} {:.0} {:.3} {:.3} {wrong}", (count - wrong) as f64 / took.as_secs_f64(), millis(50), millis(99));
}
