//! Watchers follow the log, so they can resume on any node, and share that node's tail.

mod stream;
mod watcher;

pub(crate) use self::stream::{Next, Stream};
