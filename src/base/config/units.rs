//! Parses and formats durations, sizes, addresses and URLs.

use std::time::Duration;

/// A cluster setting or a duration from user input that is not valid. The message describes the valid values.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidValue(pub String);

/// Size units are binary: a kilobyte has 1,024 bytes.
pub(super) const KB: u64 = 1024;
pub(super) const MB: u64 = 1024 * KB;
pub(super) const GB: u64 = 1024 * MB;
pub(super) const TB: u64 = 1024 * GB;

/// The size units in bytes. The largest comes first, so that formatting finds the shortest form.
const SIZE_UNITS: [(&str, u64); 5] = [("TB", TB), ("GB", GB), ("MB", MB), ("KB", KB), ("B", 1)];

/// The time units in milliseconds, the largest first.
const TIME_UNITS: [(&str, u128); 5] = [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1000), ("ms", 1)];

const URL_SCHEMES: [&str; 2] = ["http://", "https://"];

/// The error for text that is not a URL of the form `http://host:port`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a URL: expected http://host:port")]
pub struct NotAUrl(pub String);

/// Extracts `host:port` from `http://host:port`. The scheme `https` is treated identically, since the section
/// `[security]` decides whether connections are encrypted.
pub fn host_port_from_url(url: &str) -> Result<String, NotAUrl> {
    let not_a_url = || NotAUrl(url.to_owned());
    let rest = URL_SCHEMES.iter().find_map(|scheme| url.strip_prefix(scheme)).ok_or_else(not_a_url)?;
    let address = rest.trim_suffix('/');
    split_address(address).map(|_| address.to_owned()).ok_or_else(not_a_url)
}

/// Returns the `host:port` of a URL. Any other text is returned unchanged.
pub(super) fn strip_url_scheme(url: &str) -> &str {
    URL_SCHEMES.iter().find_map(|scheme| url.strip_prefix(scheme)).unwrap_or(url).trim_end_matches('/')
}

/// Returns whether `host:port` is a loopback address, which only this machine can reach.
pub(super) fn is_loopback(address: &str) -> bool {
    let host = split_address(address).map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    host == "localhost" || host.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

/// Splits `host:port` into host and port. An IPv6 host keeps its brackets.
pub(super) fn split_address(text: &str) -> Option<(&str, u16)> {
    let (host, port) = text.rsplit_once(':')?;
    if !port.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let port: u16 = port.parse().ok().filter(|port| *port != 0)?;
    host_is_valid(host).then_some((host, port))
}

fn host_is_valid(host: &str) -> bool {
    if let Some(inner) = host.strip_prefix('[') {
        return inner.strip_suffix(']').is_some_and(|ip| ip.parse::<std::net::Ipv6Addr>().is_ok());
    }
    let name_byte = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    !host.is_empty() && host.bytes().all(name_byte)
}

/// Returns whether the host denotes all interfaces. Such an address can be bound, but not dialed by others.
pub(super) fn is_wildcard(host: &str) -> bool {
    let ip = host.trim_start_matches('[').trim_end_matches(']').parse::<std::net::IpAddr>();
    ip.is_ok_and(|ip| ip.is_unspecified())
}

/// Parses a size such as `200MB` or `1.5GB` into bytes, rounding down. `200MiB`, `200Mi` and `200m` all equal `200MB`.
pub fn parse_size(text: &str) -> Option<u64> {
    let text = text.trim();
    let digits = text.bytes().take_while(|byte| byte.is_ascii_digit() || *byte == b'.').count();
    let (number, unit) = text.split_at(digits);
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let scale = match unit.trim_start().to_ascii_lowercase().as_str() {
        "" | "b" if whole == number => 1,
        "k" | "kb" | "ki" | "kib" => KB,
        "m" | "mb" | "mi" | "mib" => MB,
        "g" | "gb" | "gi" | "gib" => GB,
        "t" | "tb" | "ti" | "tib" => TB,
        _ => return None,
    };
    let scaled = format!("{whole}{fraction}").parse::<u128>().ok()?.checked_mul(scale.into())?;
    u64::try_from(scaled / 10_u128.checked_pow(fraction.len().try_into().ok()?)?).ok()
}

/// Formats a size in the largest unit that divides it evenly.
pub(super) fn format_size(bytes: u64) -> String {
    let fits = |unit: &&(&str, u64)| bytes >= unit.1 && bytes.is_multiple_of(unit.1);
    let (name, scale) = SIZE_UNITS.iter().find(fits).unwrap_or(&("B", 1));
    format!("{}{name}", bytes / scale)
}

/// The error message for a duration with the ambiguous unit `M`.
pub(super) const AMBIGUOUS_M_UNIT_ERROR: &str = "M may mean minutes or months; write \"m\" or \"months\"";

/// Returns whether `text` contains a number with the unit `M`, which could mean minutes or months.
pub(super) fn has_ambiguous_month_unit(text: &str) -> bool {
    let has_number = text.contains(|letter: char| letter.is_ascii_digit());
    has_number && text.split(|letter: char| !letter.is_alphabetic()).any(|unit| unit == "M")
}

/// Parses a duration from user input, such as `15s`, `15S` or `1h 30m`. The ambiguous unit `M` is rejected, and the
/// error explains what is wrong.
pub fn parse_user_duration(text: &str) -> Result<Duration, InvalidValue> {
    let reason = if has_ambiguous_month_unit(text) {
        AMBIGUOUS_M_UNIT_ERROR
    } else {
        "each number needs a unit: ms, s, m, h or d"
    };
    let duration = parse_duration(text).filter(|_| !has_ambiguous_month_unit(text));
    duration.ok_or_else(|| InvalidValue(format!("{text:?} is not a duration such as \"12s 500ms\": {reason}")))
}

/// Parses a stored duration. Unlike [`parse_user_duration`], this accepts `M` as months, since a setting in Prophet's
/// log may use it.
pub fn parse_duration(text: &str) -> Option<Duration> {
    let text = if has_ambiguous_month_unit(text) { text.to_owned() } else { text.to_ascii_lowercase() };
    // Sum the parts here, because humantime panics on some sums that overflow.
    let mut sum = Duration::ZERO;
    let mut rest = text.trim();
    loop {
        let unit = rest.find(char::is_alphabetic).unwrap_or(rest.len());
        let end = rest[unit..].find(|letter: char| !letter.is_alphabetic()).map_or(rest.len(), |length| unit + length);
        let (part, others) = rest.split_at(end);
        sum = sum.checked_add(humantime::parse_duration(part).ok()?)?;
        rest = others.trim_start();
        if rest.is_empty() {
            return Some(sum);
        }
    }
}

/// Formats a duration in the largest unit that divides it evenly.
pub(super) fn format_duration(duration: Duration) -> String {
    let millis = duration.as_millis();
    let fits = |unit: &&(&str, u128)| millis >= unit.1 && millis.is_multiple_of(unit.1);
    let (name, scale) = TIME_UNITS.iter().find(fits).unwrap_or(&("s", 1000));
    format!("{}{name}", millis / scale)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_binary_and_checked() {
        assert_eq!(parse_size("200MB"), Some(200 * 1_048_576));
        assert_eq!(parse_size("1 KiB"), Some(1024));
        assert_eq!(["1.5MB", ".5 k", "0.1KB", "512Mi"].map(parse_size), [1_572_864, 512, 102, 512 * MB].map(Some));
        assert_eq!(parse_size("17"), Some(17));
        assert_eq!(parse_size("16777215TB"), Some(16_777_215 * TB));
        for bad in [
            "",
            "MB",
            "-1",
            "+1",
            "1.5",
            "1.5B",
            "1,5GB",
            "1.2.3GB",
            ".GB",
            "1XB",
            "16777216TB",
            "99999999999999999999",
        ] {
            assert_eq!(parse_size(bad), None, "{bad}");
        }
    }

    #[test]
    fn sizes_and_durations_round_trip() {
        for bytes in [0, 1, 1023, KB, 5 * MB, MB + 1, 3 * TB] {
            assert_eq!(parse_size(&format_size(bytes)), Some(bytes));
        }
        for millis in [0, 1, 999, 1000, 90_000, 3_600_000, 365 * 86_400_000] {
            let duration = Duration::from_millis(millis);
            assert_eq!(parse_duration(&format_duration(duration)), Some(duration));
        }
    }

    #[test]
    fn durations_are_sums_of_parts() {
        for (text, millis) in [("0", 0), ("1h 30m", 5_400_000), (" 1h30m ", 5_400_000), ("1.5s 2 ms", 1502)] {
            assert_eq!(parse_duration(text), Some(Duration::from_millis(millis)), "{text}");
        }
        for bad in ["", "15", "s", "1s 2", "1s, 2s", "1x", "18446744073709551615s 1000ms", "9999999999999y"] {
            assert_eq!(parse_duration(bad), None, "{bad}");
        }
    }

    #[test]
    fn time_units_ignore_case_except_capital_m() {
        for (text, millis) in [("15S", 15_000), ("1H 30Min", 5_400_000), ("5MS", 5), ("1 Month", 2_630_016_000)] {
            assert_eq!(parse_user_duration(text), Ok(Duration::from_millis(millis)), "{text}");
        }
        assert_eq!(["1M", "1H30M"].map(parse_duration), [parse_duration("1month"), None]);
        assert!(
            ["1M", "1h 30 M"].map(parse_user_duration).iter().all(|read| read
                .as_ref()
                .unwrap_err()
                .0
                .contains("months"))
        );
    }

    #[test]
    fn addresses_have_a_host_and_a_port() {
        assert_eq!(split_address("node0:8081"), Some(("node0", 8081)));
        assert_eq!(split_address("[::1]:80"), Some(("[::1]", 80)));
        for bad in ["", "node0", ":80", "node0:0", "node0:65536", "node0:+80", "::1:80", "[x]:80", "a b:80", "a/b:80"] {
            assert_eq!(split_address(bad), None, "{bad}");
        }
    }

    #[test]
    fn urls_name_a_host_and_a_port() {
        assert_eq!(host_port_from_url("http://node0:8084").as_deref(), Ok("node0:8084"));
        assert_eq!(host_port_from_url("http://node0:8084/").as_deref(), Ok("node0:8084"));
        assert_eq!(host_port_from_url("https://node0:8084").as_deref(), Ok("node0:8084"));
        for bad in ["node0:8084", "ftp://node0:8084", "http://node0", "http://node0:8084/path"] {
            assert_eq!(host_port_from_url(bad), Err(NotAUrl(bad.to_owned())));
        }
    }
}
