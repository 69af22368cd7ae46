//! etcd watches. Watchers read their events from the keyspace's log, so they can resume on any node, and all watchers
//! on a node share its cached log tail.

mod stream;
mod watcher;

pub(crate) use self::stream::{NextResponseCheck, WatchStream};
