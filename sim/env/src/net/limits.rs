//! The bandwidth of machines and the distances between them. Both apply only between nodes, not to clients.
//!
//! All connections of a machine share one queue for each direction. A byte stream keeps its part of a queue short, as
//! TCP does, so a bulk transfer delays other streams and does not stop them.

use std::{collections::BTreeMap, num::NonZeroU64, time::Duration};

use super::{address::FIRST_CLIENT, policy::Direction};
use crate::bandwidth::Bandwidth;

/// How much queueing delay one byte stream may cause, in addition to its bytes in flight.
const STREAM_QUEUE: Duration = Duration::from_millis(50);

/// The smallest window of a stream: one Ethernet frame.
const WINDOW_BYTES_MIN: u64 = 1500;

/// The network interface of one machine.
#[derive(Default)]
struct Interface {
    outgoing: Bandwidth,
    incoming: Bandwidth,
    /// The total bytes that other nodes have sent to this machine.
    received: u64,
}

/// The bandwidths and distances of all machines.
#[derive(Default)]
pub(super) struct Limits {
    interfaces: BTreeMap<usize, Interface>,
    /// The one-way delay that is added to the latency of each link.
    distances: BTreeMap<Direction, Duration>,
}

fn is_between_nodes((from, to): Direction) -> bool {
    from != to && from.max(to) < FIRST_CLIENT
}

impl Limits {
    pub fn set_bandwidth(&mut self, node: usize, rate: Option<NonZeroU64>) {
        let interface = self.interfaces.entry(node).or_default();
        (interface.outgoing.rate, interface.incoming.rate) = (rate, rate);
    }

    pub fn set_distance(&mut self, a: usize, b: usize, one_way: Duration) {
        self.distances.extend([((a, b), one_way), ((b, a), one_way)]);
    }

    pub fn received(&self, node: usize) -> u64 {
        self.interfaces.get(&node).map_or(0, |interface| interface.received)
    }

    /// Queues `bytes` at `now`, and returns their arrival time, excluding the link's latency.
    pub fn transmit(&mut self, now: u64, direction @ (from, to): Direction, bytes: u64) -> u64 {
        if !is_between_nodes(direction) {
            return now;
        }
        let sent = self.interfaces.entry(from).or_default().outgoing.enqueue(now, bytes);
        let receiver = self.interfaces.entry(to).or_default();
        receiver.received += bytes;
        sent.max(receiver.incoming.enqueue(now, bytes)) + self.distance(direction).as_nanos() as u64
    }

    /// Returns how many bytes a stream may have in flight, or `None` if its bandwidth is unlimited.
    pub fn window(&self, direction: Direction) -> Option<usize> {
        let time = STREAM_QUEUE + self.distance(direction);
        let bytes = self.queues(direction).filter_map(|queue| queue.bytes_in(time)).min()?;
        Some(bytes.max(WINDOW_BYTES_MIN) as usize)
    }

    fn distance(&self, direction: Direction) -> Duration {
        self.distances.get(&direction).copied().unwrap_or_default()
    }

    fn queues(&self, direction @ (from, to): Direction) -> impl Iterator<Item = &Bandwidth> {
        let outgoing = self.interfaces.get(&from).map(|interface| &interface.outgoing);
        let incoming = self.interfaces.get(&to).map(|interface| &interface.incoming);
        outgoing.into_iter().chain(incoming).filter(move |_| is_between_nodes(direction))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    #[test]
    fn all_senders_share_the_queue_of_a_machine() {
        let mut limits = Limits::default();
        limits.set_bandwidth(2, NonZeroU64::new(1_000_000));
        assert_eq!(limits.transmit(0, (0, 2), 1_000_000), SECOND);
        assert_eq!(limits.transmit(0, (1, 2), 500_000), SECOND * 3 / 2);
        assert_eq!((limits.received(2), limits.window((0, 2))), (1_500_000, Some(50_000)));
        // The other direction, other machines and clients do not wait.
        assert_eq!(limits.transmit(0, (2, 0), 1000), SECOND / 1000);
        for direction in [(0, 1), (FIRST_CLIENT, 2), (2, 2)] {
            assert_eq!((limits.transmit(7, direction, 1000), limits.window(direction)), (7, None));
        }
    }

    #[test]
    fn a_distance_delays_both_directions_of_one_pair() {
        let mut limits = Limits::default();
        limits.set_distance(0, 1, Duration::from_secs(1));
        assert_eq!([(0, 1), (1, 0), (0, 2)].map(|direction| limits.transmit(0, direction, 10)), [SECOND, SECOND, 0]);
    }
}
