//! Checks that no store is marked Down before its down time has passed. Prophet's leader counts from its own election
//! at the earliest, since the whole cluster, or only Prophet, may have been down before that.

use std::time::Duration;

use matrixkv::types::TraceEvent;

use crate::show;

/// Returns a violation if `fact` marks a store as Down too early. `down_time` is `max-container-down-time`.
pub fn judge(down_time: Duration, fact: &TraceEvent) -> Option<String> {
    let TraceEvent::StoreDownProposed { store, led_for } = fact else { return None };
    (*led_for < down_time).then(|| {
        let (led_for, down_time) = (show::time(*led_for), show::time(down_time));
        format!("Prophet declares {store} Down after leading for {led_for}; a store may be silent for {down_time}")
    })
}

#[cfg(test)]
mod tests {
    use matrixkv::types::StoreId;

    use super::*;

    #[test]
    fn a_new_leader_declares_no_store_down() {
        let fact =
            |led_for| TraceEvent::StoreDownProposed { store: StoreId(3), led_for: Duration::from_millis(led_for) };
        assert!(judge(Duration::from_secs(2), &fact(1999)).is_some());
        assert!(judge(Duration::from_secs(2), &fact(2000)).is_none());
    }
}
