//! Parses the time to which `--at` restores a continuous backup.

use std::time::{Duration, SystemTime};

use jiff::{Timestamp, civil, fmt::rfc2822};
use matrixkv_backup::series::RestoreTime;
use matrixkv_base::config::parse_user_duration;

/// The layouts in which `date` and `git log` print a time, after their zone has become an offset.
const DATE_LAYOUTS: [&str; 4] =
    ["%a %b %d %H:%M:%S %z %Y", "%a %b %d %I:%M:%S %p %z %Y", "%a %d %b %Y %I:%M:%S %p %z", "%a %b %d %H:%M:%S %Y %z"];

/// Parses `latest`, a duration before now, or a date and a time with its zone.
pub(super) fn parse_restore_time(text: &str) -> Result<RestoreTime, &'static str> {
    parse_at(text, SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default())
}

fn parse_at(text: &str, now: Duration) -> Result<RestoreTime, &'static str> {
    let text = text.trim();
    if text.eq_ignore_ascii_case("latest") {
        return Ok(RestoreTime::Latest);
    }
    if let Some(ago) = text.strip_prefix('-').or_else(|| text.strip_suffix("ago")) {
        let ago =
            parse_user_duration(ago).map_err(|_| "expected a time ago with its unit, such as -90s, -5m or -1h30m")?;
        return Ok(RestoreTime::At(Duration::from_secs(now.saturating_sub(ago).as_secs())));
    }
    if let Some(time) = parse_timestamp(text) {
        return Ok(RestoreTime::At(Duration::from_secs(time.as_second().try_into().unwrap_or_default())));
    }
    // Do not guess the time zone: the restore could land hours after the mistake that it is meant to undo. An
    // abbreviation is no help, since CST and IST each name several zones.
    let without_abbreviation = text.trim_end_matches(char::is_alphabetic).trim_end();
    if without_abbreviation.parse::<civil::DateTime>().is_ok() {
        return Err("the time has no zone that is certain; add UTC or an offset, as in '2027-01-04 12:50 UTC' or \
                    '2027-01-04 13:50 +01:00'. `ctl backups` shows the periods that can be restored");
    }
    Err("expected `latest`, a time ago such as -5m, or a date and a time with its zone, such as '2027-01-04 12:50 UTC'")
}

fn parse_timestamp(text: &str) -> Option<Timestamp> {
    let mut words = Vec::from_iter(text.split_whitespace().map(str::to_ascii_uppercase));
    // Go and kubectl print the zone twice: `+0100 CET`.
    if let [.., offset, name] = &words[..]
        && offset.starts_with(['+', '-'])
        && name.chars().all(char::is_alphabetic)
    {
        words.pop();
    }
    for word in &mut words {
        if let Some(before) = word.strip_suffix("UTC").or_else(|| word.strip_suffix("GMT")) {
            *word = format!("{before}+0000");
        }
    }
    let text = words.join(" ");
    let iso_8601 = text.replace(" +", "+").replace(" -", "-").replace(" Z", "Z");
    let as_date = || DATE_LAYOUTS.iter().find_map(|layout| Timestamp::strptime(layout, &text).ok());
    iso_8601.parse().ok().or_else(|| Some(rfc2822::parse(&text).ok()?.timestamp())).or_else(as_date)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Five minutes after 1970-01-02T00:01:00Z.
    const NOW: Duration = Duration::from_millis(86_760_900);

    #[test]
    fn a_time_is_read_as_people_and_programs_write_it() {
        for text in [
            "1970-01-02T00:01:00Z",
            "1970-01-02t00:01:00.9z",
            "1970-01-02 01:01:00+01:00",
            " 1970-01-02 00:01 UTC ",
            "1970-01-02 00:01utc",
            "1970-01-02 00:01:00 Z",
            "1970-01-01 19:01 -05:00",
            "1970-01-02 01:01:00.5 +0100 CET",
            "1970-01-02 00:01:00 +0000 UTC",
            "19700102T000100Z",
            "Fri Jan  2 00:01:00 UTC 1970",
            "Fri Jan  2 12:01:00 AM UTC 1970",
            "Fri Jan 2 01:01:00 1970 +0100",
            "Fri, 02 Jan 1970 00:01:00 GMT",
            "-5m",
            "-300s",
            "5 minutes ago",
        ] {
            assert_eq!(parse_at(text, NOW), Ok(RestoreTime::At(Duration::from_secs(86_460))), "{text}");
        }
    }

    #[test]
    fn a_time_without_a_certain_zone_or_unit_is_refused() {
        for text in ["2027-01-04T12:50:00", "2027-01-04 12:50", "2027-01-04", "2027-01-04 12:50 CST"] {
            assert!(parse_at(text, NOW).is_err_and(|error| error.contains("no zone")), "{text}");
        }
        for text in ["", "12:50", "1799067000", "2027-02-30T00:00:00Z", "5m", "-5", "-5M", "--prefix"] {
            assert!(parse_at(text, NOW).is_err(), "{text}");
        }
    }
}
