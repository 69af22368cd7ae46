//! `ctl backup --at`: waits for a time of day, so that a container needs no cron.

use std::time::{Duration, SystemTime};

const SECONDS_PER_DAY: u64 = 86_400;
/// The interval at which the wall clock is checked. One long sleep would not count the time that the machine is
/// suspended.
const CLOCK_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Parses `HH:MM` into seconds since midnight.
pub(super) fn parse_time_of_day(text: &str) -> Result<u64, &'static str> {
    let number = |digits: &str, end: u8| digits.parse::<u8>().ok().filter(|number| *number < end).map(u64::from);
    let time =
        text.split_once(':').and_then(|(hour, minute)| Some(3600 * number(hour, 24)? + 60 * number(minute, 60)?));
    time.ok_or("expected a time of day in UTC, from 00:00 to 23:59")
}

/// Returns the next Unix time, in seconds, with this `time_of_day`. The result is strictly after `now_unix_seconds`, so
/// that a job that restarts immediately does not run twice.
fn next_occurrence(now_unix_seconds: u64, time_of_day: u64) -> u64 {
    let today = now_unix_seconds - now_unix_seconds % SECONDS_PER_DAY + time_of_day;
    if today > now_unix_seconds { today } else { today + SECONDS_PER_DAY }
}

/// Blocks until the next occurrence of `time_of_day`, given in seconds since midnight UTC.
#[allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "the command has no runtime yet")]
pub(super) fn wait_until(time_of_day: u64) {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let due = SystemTime::UNIX_EPOCH + Duration::from_secs(next_occurrence(now, time_of_day));
    eprintln!("matrixkv: the backup begins at {}", humantime::format_rfc3339_seconds(due));
    while let Ok(remaining) = due.duration_since(SystemTime::now()) {
        std::thread::sleep(remaining.min(CLOCK_POLL_INTERVAL));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_already_reached_is_scheduled_for_tomorrow() {
        let time = parse_time_of_day("02:30").unwrap();
        assert_eq!(
            [time - 1, time, SECONDS_PER_DAY + 5].map(|now| next_occurrence(now, time)),
            [time, SECONDS_PER_DAY + time, SECONDS_PER_DAY + time]
        );
        assert!(["24:00", "2:60", "2", "02:30:00", ""].iter().all(|text| parse_time_of_day(text).is_err()));
    }
}
