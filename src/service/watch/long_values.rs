//! The events of long values. Each watcher reads its own list and its own missed changes, but all watchers of a node
//! share the text of one version of a key.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, OnceLock, Weak,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use bytes::Bytes;

use crate::{api::watch::Event, mutex::lock, router::LIST_BYTES};

/// The end of the line `data`.
const DATA_END: &str = "}\n";

/// The texts that some watcher has yet to write.
#[derive(Default)]
pub(crate) struct LongValues {
    by_version: Mutex<BTreeMap<(Bytes, u64), Weak<LongValue>>>,
    bytes: Arc<AtomicUsize>,
}

/// The lines of a `put`, up to the fields that differ between watchers.
pub(crate) struct LongValue {
    text: OnceLock<Box<[u8]>>,
    /// The memory that a watcher has reserved for the text. It stays reserved until the last watcher is done.
    pub reserved: OnceLock<Arc<dyn Send + Sync>>,
    all_bytes: Arc<AtomicUsize>,
}

impl LongValues {
    /// Bytes of all texts.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    /// The length of `value` if it is long and has no text yet; otherwise zero.
    pub fn unshared_bytes(&self, key: &Bytes, version: u64, value: &[u8]) -> usize {
        let is_shared =
            || lock(&self.by_version).get(&(key.clone(), version)).is_some_and(|long| long.strong_count() > 0);
        if value.len() <= LIST_BYTES.get() || is_shared() { 0 } else { value.len() }
    }

    /// The lines of `event`: a shared beginning if it has a long value, and the rest.
    pub(super) fn lines(&self, event: &Event) -> (Option<Arc<LongValue>>, Vec<u8>) {
        match event {
            Event::Put { key, value, version, ttl_ms, listed } if value.len() > LIST_BYTES.get() => {
                let ttl = ttl_ms.map(|millis| format!(r#","ttl-ms":{millis}"#)).unwrap_or_default();
                let listed = if *listed { r#","listed":true"# } else { "" };
                (Some(self.share(key, *version, value)), [&ttl, listed, DATA_END].concat().into())
            }
            _ => (None, event.lines()),
        }
    }

    fn share(&self, key: &Bytes, version: u64, value: &Bytes) -> Arc<LongValue> {
        let mut by_version = lock(&self.by_version);
        by_version.retain(|_, long| long.strong_count() > 0);
        let known = by_version.entry((key.clone(), version)).or_default();
        let new = || LongValue { text: OnceLock::new(), reserved: OnceLock::new(), all_bytes: self.bytes.clone() };
        let long = known.upgrade().unwrap_or_else(|| Arc::new(new()));
        *known = Arc::downgrade(&long);
        // Encoding takes milliseconds, for which watchers of other values must not wait.
        drop(by_version);
        long.text.get_or_init(|| {
            let put = Event::Put { key: key.clone(), value: value.clone(), version, ttl_ms: None, listed: false };
            let mut text = put.lines();
            text.truncate(text.len() - DATA_END.len());
            self.bytes.fetch_add(text.len(), Relaxed);
            text.into()
        });
        long
    }
}

impl LongValue {
    pub fn text(&self) -> &[u8] {
        self.text.get().map_or(&[], |text| text)
    }
}

impl Drop for LongValue {
    fn drop(&mut self) {
        self.all_bytes.fetch_sub(self.text().len(), Relaxed);
    }
}
