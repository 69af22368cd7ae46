//! Parses the argument that names the location of a backup. Errors never quote a URL, because it may contain a
//! password.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use matrixkv_backup::{REMOTE_SCHEME, is_remote};
use matrixkv_base::text::expand_home;

const VALID: &str = "a backup is in a folder or at s3://BUCKET/PATH";

/// Returns the bucket and the key of a path in S3. The key is empty for the bucket itself.
pub(super) fn bucket_and_key(path: &Path) -> Result<(&str, &str)> {
    let rest = path.to_str().and_then(|url| url.strip_prefix(REMOTE_SCHEME)).unwrap_or_default();
    let (bucket, key) = rest.split_once('/').unwrap_or((rest, ""));
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || ".-_".contains(letter);
    if !bucket.starts_with(|letter: char| letter.is_ascii_alphanumeric()) || !bucket.chars().all(is_plain) {
        bail!("the URL names no valid bucket; {VALID}, and credentials and endpoint come from AWS's variables");
    }
    // HTTP would normalize such a path, and then address a different object than a listing does.
    if !key.is_empty() && key.split('/').any(|part| matches!(part, "" | "." | "..")) {
        bail!("the path in the URL has an empty part, `.` or `..`");
    }
    if key.contains('?') {
        bail!("the URL takes no parameters; credentials, region and endpoint come from AWS's variables");
    }
    Ok((bucket, key))
}

/// Returns the directory or the URL that the argument `given` names. An unsupported URL is an error, and is never taken
/// for a directory.
pub(crate) fn place(given: &Path) -> Result<PathBuf> {
    if is_remote(given) {
        let url = given.to_str().context("the URL is not valid UTF-8")?;
        let url = PathBuf::from(url.trim_end_matches('/'));
        bucket_and_key(&url)?;
        return Ok(url);
    }
    let text = given.to_string_lossy();
    if text == "-" {
        bail!("a backup has several files, so it cannot be streamed; {VALID}");
    }
    let is_in_scheme = |letter: char| letter.is_ascii_alphanumeric() || "+.-".contains(letter);
    if let Some((scheme, rest)) = text.split_once(':')
        && scheme.starts_with(|letter: char| letter.is_ascii_alphabetic())
        && scheme.chars().all(is_in_scheme)
        && (rest.starts_with('/') || scheme.eq_ignore_ascii_case("s3"))
    {
        bail!("this URL with `{scheme}:` is not supported; {VALID}. Put ./ before a folder of that name");
    }
    Ok(expand_home(given))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_folders_and_urls_of_s3_are_places() {
        for (given, expected) in [("s3://b/night/", "s3://b/night"), ("s3://b", "s3://b"), ("./s3://b", "./s3://b")] {
            assert_eq!(place(Path::new(given)).unwrap().to_str(), Some(expected));
        }
        for dir in ["2027-01-03T05:00", "night:1", "/mnt/a://b"] {
            assert_eq!(place(Path::new(dir)).unwrap().to_str(), Some(dir));
        }
        let wrong = "- gs://b/n file:///n https://a:secret@b/n S3://b s3:/b s3:b s3:// s3:///n s3://a:secret@b/n \
                     s3://b//n s3://b/../n s3://b/n?key=secret";
        for given in wrong.split(' ') {
            assert!(place(Path::new(given)).is_err_and(|error| !error.to_string().contains("secret")), "{given}");
        }
    }
}
