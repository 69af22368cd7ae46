//! Shares the encoded events of large values between watchers. Each watcher fetches its initial list of keys and the
//! changes that it has missed by itself, but the node keeps only one encoded event in memory for each version of a key.

use std::{
    collections::BTreeMap,
    io::{self, Write},
    sync::{
        Arc, Mutex, OnceLock, Weak,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use base64::{display::Base64Display, prelude::BASE64_STANDARD};
use bytes::Bytes;
use matrixkv_base::mutex::lock;
use matrixkv_client::api::watch::{Data, Event};

use crate::router::WATCH_LIST_PAGE_BYTES;

/// The text that ends an event's `data` line.
const SSE_DATA_LINE_SUFFIX: &str = "}\n";

/// The encoded large values that at least one watcher still has to write, by key and version.
#[derive(Default)]
pub(crate) struct LargeValueCache {
    by_version: Mutex<BTreeMap<(Bytes, u64), Weak<LargeValue>>>,
    total_bytes: Arc<AtomicUsize>,
}

/// The encoded `put` event for a large value, which all watchers share. It omits the event's last fields, which differ
/// between watchers.
pub(crate) struct LargeValue {
    encoded_event: OnceLock<Box<[u8]>>,
    /// The memory that a watcher has reserved for `encoded_event`. It is released when the last watcher drops this
    /// value.
    pub memory_reservation: OnceLock<Arc<dyn Send + Sync>>,
    cache_total_bytes: Arc<AtomicUsize>,
}

impl LargeValueCache {
    /// Returns the total size of all encoded large values.
    pub fn bytes(&self) -> usize {
        self.total_bytes.load(Relaxed)
    }

    /// Returns the additional bytes that encoding `value` would take, or zero if it is small or already shared.
    pub fn bytes_needed_to_encode(&self, key: &Bytes, version: u64, value: &[u8]) -> usize {
        let is_shared = || {
            lock(&self.by_version)
                .get(&(key.clone(), version))
                .is_some_and(|large_value| large_value.strong_count() > 0)
        };
        if value.len() <= WATCH_LIST_PAGE_BYTES.get() || is_shared() { 0 } else { encoded_len(key, version, value) }
    }

    /// Encodes the watch `event` in two parts. If the event has a large value, the first part holds the beginning of
    /// the encoding, including that value, and is shared by all watchers. Otherwise the first part is `None`. The
    /// second part holds the remaining bytes.
    pub(super) fn encode_event(&self, event: &Event) -> (Option<Arc<LargeValue>>, Vec<u8>) {
        match event {
            Event::Put { key, value, version, ttl_ms, listed } if value.len() > WATCH_LIST_PAGE_BYTES.get() => {
                let ttl = ttl_ms.map(|millis| format!(r#","ttl-ms":{millis}"#)).unwrap_or_default();
                let listed = if *listed { r#","listed":true"# } else { "" };
                (Some(self.get_or_encode(key, *version, value)), [&ttl, listed, SSE_DATA_LINE_SUFFIX].concat().into())
            }
            _ => (None, event.lines()),
        }
    }

    fn get_or_encode(&self, key: &Bytes, version: u64, value: &Bytes) -> Arc<LargeValue> {
        let mut by_version = lock(&self.by_version);
        by_version.retain(|_, large_value| large_value.strong_count() > 0);
        let known = by_version.entry((key.clone(), version)).or_default();
        let new = || LargeValue {
            encoded_event: OnceLock::new(),
            memory_reservation: OnceLock::new(),
            cache_total_bytes: self.total_bytes.clone(),
        };
        let large_value = known.upgrade().unwrap_or_else(|| Arc::new(new()));
        *known = Arc::downgrade(&large_value);
        // Unlock before encoding, which takes milliseconds and must not block the watchers of other values.
        drop(by_version);
        large_value.encoded_event.get_or_init(|| {
            let mut text = Vec::with_capacity(encoded_len(key, version, value));
            write_put_event(&mut text, key, version, value).expect("writing to a Vec cannot fail");
            self.total_bytes.fetch_add(text.len(), Relaxed);
            text.into()
        });
        large_value
    }
}

/// Writes the text of a [`LargeValue`] directly to `out`. This avoids the intermediate base64 copy that
/// [`Event::lines`] makes of a binary value.
fn write_put_event(mut out: impl Write, key: &Bytes, version: u64, value: &[u8]) -> io::Result<()> {
    let empty = Event::Put { key: key.clone(), value: Bytes::new(), version, ttl_ms: None, listed: false };
    let fields = serde_json::to_vec(&Data { value: None, ..empty.data() })?;
    write!(out, "event: {}\ndata: ", empty.name())?;
    out.write_all(fields.strip_suffix(b"}").expect("event data is a JSON object"))?;
    let Ok(text) = str::from_utf8(value) else {
        return write!(out, r#","value-base64":"{}""#, Base64Display::new(value, &BASE64_STANDARD));
    };
    out.write_all(br#","value":"#)?;
    Ok(serde_json::to_writer(out, text)?)
}

/// Returns the number of bytes that [`write_put_event`] writes, without encoding the value. It has to be cheap, because
/// every watcher that waits for memory calls it repeatedly.
fn encoded_len(key: &Bytes, version: u64, value: &[u8]) -> usize {
    let mut without_value = Vec::new();
    write_put_event(&mut without_value, key, version, &[]).expect("writing to a Vec cannot fail");
    if str::from_utf8(value).is_err() {
        return without_value.len() + "-base64".len() + value.len().div_ceil(3) * 4;
    }
    let escaped_bytes = |byte: &u8| match byte {
        b'"' | b'\\' | b'\x08' | b'\x0c' | b'\n' | b'\r' | b'\t' => 2,
        ..b' ' => r"\u0000".len(),
        _ => 1,
    };
    without_value.len() + value.iter().map(escaped_bytes).sum::<usize>()
}

impl LargeValue {
    pub fn encoded_event_bytes(&self) -> &[u8] {
        self.encoded_event.get().map_or(&[], |text| text)
    }
}

impl Drop for LargeValue {
    fn drop(&mut self) {
        self.cache_total_bytes.fetch_sub(self.encoded_event_bytes().len(), Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_value_encoding_matches_plain_event_and_predicted_length() {
        let all_bytes = Vec::from_iter(0..=u8::MAX);
        for piece in [&b"plain"[..], &all_bytes, b"\"\n\0\xc3\xa9", b"\xff\xc3(\xf0\x9f\0"] {
            let key = Bytes::from_static(b"k\xff");
            let value = Bytes::from(piece.repeat(WATCH_LIST_PAGE_BYTES.get() / piece.len() + 1));
            let cache = LargeValueCache::default();
            let announced = cache.bytes_needed_to_encode(&key, 7, &value);
            let event = Event::Put { key, value, version: 7, ttl_ms: Some(5), listed: true };
            let (large_value, rest) = cache.encode_event(&event);
            let text = large_value.as_ref().unwrap().encoded_event_bytes();
            let fields = |lines: &[u8]| {
                serde_json::from_slice::<serde_json::Value>(lines.strip_prefix(b"event: put\ndata: ").unwrap()).unwrap()
            };
            assert!(fields(&[text, &rest].concat()) == fields(&event.lines()));
            assert_eq!(text.len(), announced);
        }
    }
}
