//! The cluster secret and the certificates that it issues. `ctl` and the server both identify themselves with them.

pub mod authority;
pub mod secret;
