//! Garbled messages: encoded, some bytes changed, decoded again, and taken only if they are sound.

use matrixkv::wire::{Body, decode, encode};
use proptest::{prelude::*, sample::Index, test_runner::RngSeed};

/// Which message is sent, and new bytes for places in its encoding.
pub type Garbled = (Index, Vec<(Index, u8)>);

/// Up to `count` messages. Some arrive as they were sent.
pub fn garbled(count: usize) -> impl Strategy<Value = Vec<Garbled>> {
    let changes = prop::collection::vec((any::<Index>(), any::<u8>()), 0..4);
    prop::collection::vec((any::<Index>(), changes), 1..=count)
}

/// The same cases in each run.
pub fn cases(cases: u32) -> ProptestConfig {
    ProptestConfig { cases, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() }
}

/// The message as its receiver sees it; `None` if it is refused.
pub fn arrives(sent: &[Body], (which, changes): &Garbled) -> Option<Body> {
    let mut bytes = encode(which.get(sent));
    for (at, byte) in changes {
        // The first byte is the codec's version.
        let at = at.index(bytes.len() - 1) + 1;
        bytes[at] = *byte;
    }
    decode(&bytes).ok().filter(Body::is_valid)
}
