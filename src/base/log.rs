//! The macros of `tracing`, with the targets that administrators filter by.
//!
//! `MATRIXKV_LOG` and the JSON field `target` name a module by its public path, such as `matrixkv::store`. By itself
//! `tracing` would name the crate that has the module: `matrixkv_core::store`.

#[doc(hidden)]
pub use tracing;

const PUBLIC_CRATE: &[u8] = b"matrixkv";

/// Logs an event at a level, under the public path of the calling module.
#[doc(hidden)]
#[macro_export]
macro_rules! log_event {
    // Code that has moved keeps the target that a release gave it.
    ($level:ident, target: $target:literal, $($event:tt)+) => {
        $crate::log::tracing::$level!(target: $target, $($event)+)
    };
    ($level:ident, $($event:tt)+) => {{
        // `tracing` keeps the target in a static, so it must be a constant.
        const BYTES: [u8; $crate::log::target_len(module_path!())] = $crate::log::target(module_path!());
        $crate::log::tracing::$level!(target: $crate::log::as_str(&BYTES), $($event)+)
    }};
}

/// As `tracing::error!`.
#[macro_export]
macro_rules! log_error {
    ($($event:tt)+) => { $crate::log_event!(error, $($event)+) };
}

/// As `tracing::warn!`.
#[macro_export]
macro_rules! log_warn {
    ($($event:tt)+) => { $crate::log_event!(warn, $($event)+) };
}

/// As `tracing::info!`.
#[macro_export]
macro_rules! log_info {
    ($($event:tt)+) => { $crate::log_event!(info, $($event)+) };
}

/// As `tracing::debug!`.
#[macro_export]
macro_rules! log_debug {
    ($($event:tt)+) => { $crate::log_event!(debug, $($event)+) };
}

pub use crate::{log_debug as debug, log_error as error, log_info as info, log_warn as warn};

/// The part of a module's path behind the name of its crate, such as `::store`.
const fn within_crate(module: &str) -> &[u8] {
    let mut rest = module.as_bytes();
    while let [first, others @ ..] = rest
        && *first != b':'
    {
        rest = others;
    }
    rest
}

#[doc(hidden)]
pub const fn target_len(module: &str) -> usize {
    PUBLIC_CRATE.len() + within_crate(module).len()
}

#[doc(hidden)]
pub const fn target<const LEN: usize>(module: &str) -> [u8; LEN] {
    let mut target = [0; LEN];
    let (head, tail) = target.split_at_mut(PUBLIC_CRATE.len());
    head.copy_from_slice(PUBLIC_CRATE);
    tail.copy_from_slice(within_crate(module));
    target
}

#[doc(hidden)]
pub const fn as_str(target: &[u8]) -> &str {
    match str::from_utf8(target) {
        Ok(target) => target,
        Err(_) => panic!("the path of a module is text"),
    }
}
