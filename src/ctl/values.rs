//! Parsers for the values of command-line options.
//!
//! clap prints only the outermost message of an error, so a parser that clap calls must not add context to one.

use std::{path::Path, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use matrixkv_base::{
    config::{SHARD_CAPACITY_BYTES_MAX, SHARD_CAPACITY_BYTES_MIN, parse_size, parse_user_duration},
    text::{self, BYTE_ORDER_MARK},
};

/// The default port of a node's HTTP address.
pub const DEFAULT_HTTP_PORT: u16 = 8080;

/// Parses a duration with a unit, or a plain number of seconds.
pub fn parse_duration(text: &str) -> Result<Duration> {
    Ok(text.parse().map(Duration::from_secs).or_else(|_| parse_user_duration(text))?)
}

/// Parses a [duration](parse_duration) that must be a whole number of seconds, and returns that number.
pub fn parse_seconds(text: &str) -> Result<u64> {
    let duration = parse_duration(text)?;
    ensure!(duration.subsec_nanos() == 0, "expected whole seconds");
    Ok(duration.as_secs())
}

/// Parses a size with a unit, or a plain number of bytes.
pub fn parse_byte_size(text: &str) -> Result<u64> {
    text.parse().ok().or_else(|| parse_size(text)).context("expected bytes, or a size such as 64MB")
}

/// Parses the value of `--shard-capacity`, and checks its range.
pub fn parse_shard_capacity(text: &str) -> Result<u64> {
    let bytes = parse_byte_size(text)?;
    let valid = SHARD_CAPACITY_BYTES_MIN..=SHARD_CAPACITY_BYTES_MAX;
    ensure!(valid.contains(&bytes), "{bytes} is not in {valid:?}");
    Ok(bytes)
}

/// Parses a token, or reads it from a file if `text` is `file:PATH`. Strips a byte order mark and whitespace, such as
/// the CR that `$(cat FILE)` leaves behind.
pub fn parse_inline_or_file_token(text: &str) -> Result<String> {
    let read = |path: &str| text::read(Path::new(path)).with_context(|| format!("the token in {path}"));
    let text = text.strip_prefix("file:").map_or_else(|| Ok(text.to_owned()), read)?;
    let token = text.trim_start_matches(BYTE_ORDER_MARK).trim();
    ensure!(!token.contains(['\r', '\n']), "a token must be a single line");
    Ok(token.to_owned())
}

/// Normalizes a node address, given as `host`, `host:port` or a URL, to `host:port`. A `token@` prefix is preserved.
pub fn normalize_node_address(text: &str, has_tls: bool) -> Result<String> {
    let (scheme, rest) = text.trim().split_once("://").unwrap_or(("", text.trim()));
    let port = match scheme.to_ascii_lowercase().as_str() {
        "" => DEFAULT_HTTP_PORT,
        "http" => 80,
        "https" if has_tls => 443,
        "https" => {
            bail!("--node: https:// needs --ca, the certificate of the cluster's authority, or --secret");
        }
        _ => bail!("--node: expected host:port, http://host:port or https://host:port"),
    };
    let address = rest.trim_end_matches('/');
    let host = address.rsplit('@').next().unwrap_or_default();
    if host.is_empty() || host.contains(['/', '?', ' ']) {
        bail!("--node: {host:?} is not host:port; several nodes have commas between them");
    }
    ensure!(
        host.parse::<std::net::Ipv6Addr>().is_err(),
        "--node: write the IPv6 address in brackets, as [{host}] or [{host}]:{DEFAULT_HTTP_PORT}"
    );
    Ok(if host.contains(':') && !host.ends_with(']') { address.to_owned() } else { format!("{address}:{port}") })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_may_be_a_url_or_lack_its_port() {
        for (text, address) in [
            ("host:1", "host:1"),
            (" HTTP://host:1/ ", "host:1"),
            ("https://to/ken@[::1]:1", "to/ken@[::1]:1"),
            ("host", "host:8080"),
            ("[::1]", "[::1]:8080"),
            ("https://host", "host:443"),
        ] {
            assert_eq!(normalize_node_address(text, true).unwrap(), address);
        }
        for (text, expected) in [
            ("https://host:1", "--ca"),
            ("redis://host:1", "expected"),
            ("fd00::1", "brackets"),
            ("http://host:1/ui", "not host"),
        ] {
            assert!(normalize_node_address(text, false).unwrap_err().to_string().contains(expected), "{text}");
        }
    }

    #[test]
    fn numbers_may_have_units() {
        assert_eq!(["90", "90S", "1.5m"].map(|text| parse_seconds(text).unwrap()), [90; 3]);
        assert!(parse_seconds("1M").unwrap_err().to_string().contains("months") && parse_seconds("10ms").is_err());
        assert_eq!(["1024", "1KB", "1Ki"].map(|text| parse_shard_capacity(text).unwrap()), [1024; 3]);
        assert!(parse_shard_capacity("15").is_err() && parse_shard_capacity("1,5MB").is_err());
    }
}
