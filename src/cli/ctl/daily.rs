//! `ctl backup --at`: waits for a time of day, so that a container needs no cron.

use std::time::{Duration, SystemTime};

const DAY: u64 = 86_400;
/// The interval at which the wall clock is checked. One long sleep would not count the time that the machine is
/// suspended.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// Parses `HH:MM` into seconds since midnight.
pub(super) fn time_of_day(text: &str) -> Result<u64, &'static str> {
    let number = |digits: &str, end: u8| digits.parse::<u8>().ok().filter(|number| *number < end).map(u64::from);
    let time =
        text.split_once(':').and_then(|(hour, minute)| Some(3600 * number(hour, 24)? + 60 * number(minute, 60)?));
    time.ok_or("expected a time of day in UTC, from 00:00 to 23:59")
}

/// Returns the next Unix time, in seconds, with this `time` of day. The result is strictly after `now`, so that a job
/// that restarts immediately does not run twice.
fn next(now: u64, time: u64) -> u64 {
    let today = now - now % DAY + time;
    if today > now { today } else { today + DAY }
}

/// Blocks until the next occurrence of `time`, given in seconds since midnight UTC.
#[allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "the command has no runtime yet")]
pub(super) fn wait_until(time: u64) {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let due = SystemTime::UNIX_EPOCH + Duration::from_secs(next(now, time));
    eprintln!("matrixkv: the backup begins at {}", humantime::format_rfc3339_seconds(due));
    while let Ok(left) = due.duration_since(SystemTime::now()) {
        std::thread::sleep(left.min(LOOK_EVERY));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_that_has_begun_is_that_of_tomorrow() {
        let time = time_of_day("02:30").unwrap();
        assert_eq!([time - 1, time, DAY + 5].map(|now| next(now, time)), [time, DAY + time, DAY + time]);
        assert!(["24:00", "2:60", "2", "02:30:00", ""].iter().all(|text| time_of_day(text).is_err()));
    }
}
