//! Wrappers around the `tracing` macros that set the log targets which administrators filter by.
//!
//! `MATRIXKV_LOG` and the JSON field `target` identify a module by a path below `matrixkv`, so that one filter matches
//! all of our crates. `matrixkv_env::transport` becomes `matrixkv::env::transport`. The modules of the core have no
//! prefix: `matrixkv_core::store` becomes `matrixkv::store`.

#[doc(hidden)]
pub use tracing;

const LOG_TARGET_PREFIX: &[u8] = b"matrixkv::";

/// Logs an event at the given level, with the public path of the calling module as its target.
#[doc(hidden)]
#[macro_export]
macro_rules! log_event {
    ($level:ident, $($event:tt)+) => {{
        // `tracing` stores the target in a static, so the target must be a constant.
        const BYTES: [u8; $crate::log::log_target_len(module_path!())] = $crate::log::log_target_bytes(module_path!());
        $crate::log::tracing::$level!(target: $crate::log::as_str(&BYTES), $($event)+)
    }};
}

/// Logs like `tracing::error!`, with the public path of the calling module as the target.
#[macro_export]
macro_rules! log_error {
    ($($event:tt)+) => { $crate::log_event!(error, $($event)+) };
}

/// Logs like `tracing::warn!`, with the public path of the calling module as the target.
#[macro_export]
macro_rules! log_warn {
    ($($event:tt)+) => { $crate::log_event!(warn, $($event)+) };
}

/// Logs like `tracing::info!`, with the public path of the calling module as the target.
#[macro_export]
macro_rules! log_info {
    ($($event:tt)+) => { $crate::log_event!(info, $($event)+) };
}

/// Logs like `tracing::debug!`, with the public path of the calling module as the target.
#[macro_export]
macro_rules! log_debug {
    ($($event:tt)+) => { $crate::log_event!(debug, $($event)+) };
}

pub use crate::{log_debug as debug, log_error as error, log_info as info, log_warn as warn};

/// Converts a module path into the part of its log target that follows `matrixkv::`. This strips the prefix
/// `matrixkv_`, or `matrixkv_core::` for a module of the core crate.
const fn strip_crate_name(path: &[u8]) -> &[u8] {
    match path.split_at(b"matrixkv_".len()).1 {
        [b'c', b'o', b'r', b'e', b':', b':', module @ ..] => module,
        crate_and_module => crate_and_module,
    }
}

#[doc(hidden)]
pub const fn log_target_len(module: &str) -> usize {
    LOG_TARGET_PREFIX.len() + strip_crate_name(module.as_bytes()).len()
}

#[doc(hidden)]
pub const fn log_target_bytes<const LEN: usize>(module: &str) -> [u8; LEN] {
    let mut target = [0; LEN];
    let (head, tail) = target.split_at_mut(LOG_TARGET_PREFIX.len());
    head.copy_from_slice(LOG_TARGET_PREFIX);
    tail.copy_from_slice(strip_crate_name(module.as_bytes()));
    target
}

#[doc(hidden)]
pub const fn as_str(target: &[u8]) -> &str {
    match str::from_utf8(target) {
        Ok(target) => target,
        Err(_) => panic!("module path is not valid UTF-8"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    macro_rules! target_of {
        ($module:literal) => {
            as_str(&log_target_bytes::<{ log_target_len($module) }>($module))
        };
    }

    #[test]
    fn log_target_is_the_public_path_of_the_module() {
        assert_eq!(target_of!("matrixkv_core::store::snapshot::send"), "matrixkv::store::snapshot::send");
        assert_eq!(target_of!("matrixkv_node::corruption::scrub"), "matrixkv::node::corruption::scrub");
        assert_eq!(target_of!("matrixkv_env"), "matrixkv::env");
    }
}
