//! Reads the environment variables of AWS's own tools.

use matrixkv_backup::{Error, ErrorKind};

/// Returns the value of the first of these variables that is set and not empty.
pub(super) fn variable(names: &[&str]) -> Option<String> {
    let values = names.iter().filter_map(std::env::var_os);
    values.map(|value| value.to_string_lossy().trim().to_owned()).find(|value| !value.is_empty())
}

pub(super) fn invalid_setting(message: impl std::fmt::Display) -> Error {
    Error::new(ErrorKind::Refused, message)
}
