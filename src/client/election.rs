//! Leader election for applications. An election is a [`Lock`] whose value tells the other participants where to find
//! the leader.

use std::time::Duration;

use bytes::Bytes;
use matrixkv_env::Env;

use super::{Client, Event, Failure, Keys, Lock, Start, Watch};

/// Follows the successive leaders of an election. Created by [`Client::observe`].
pub struct Leaders {
    watch: Watch,
    /// The current value of the election key, according to the watch events so far.
    current_leader: Option<Bytes>,
    /// The value last reported to the caller. The outer `None` means that nothing has been reported yet.
    last_reported_leader: Option<Option<Bytes>>,
}

impl<E: Env> Client<E> {
    /// Waits until this program is elected leader of the election in `key`. Other participants then see `value`, which
    /// is typically the leader's address. The program stays leader as long as it holds the returned lock, and resigns
    /// with [`Lock::unlock`]. See [`Self::lock`] for how to choose `ttl`.
    ///
    /// ```no_run
    /// # mod matrixkv { pub use {matrixkv_client as client, matrixkv_env as env}; }
    /// use std::time::Duration;
    ///
    /// use matrixkv::client::{Client, Failure};
    ///
    /// async fn serve(client: &Client) -> Result<(), Failure> {
    ///     loop {
    ///         let leadership = client.campaign("leader", "10.0.0.7:9000", Duration::from_secs(10)).await?;
    ///         tokio::select! {
    ///             () = leadership.lost() => {}
    ///             () = lead(leadership.token()) => return Ok(()),
    ///         }
    ///     }
    /// }
    /// # async fn lead(_: u64) {}
    /// ```
    pub async fn campaign(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Result<Lock, Failure> {
        self.wait_for_lock(key.as_ref(), Some(value.as_ref()), ttl).await
    }

    /// Returns the value published by the current leader of the election in `key`, or `None` if there is no leader.
    pub async fn leader(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, Failure> {
        Ok(self.get(key).await?.map(|holder| published_value(&holder.value)))
    }

    /// Starts following the leader changes of the election in `key`. Fails in the same cases as [`Self::watch`].
    pub async fn observe(&self, key: impl AsRef<[u8]>) -> Result<Leaders, Failure> {
        Ok(Leaders {
            watch: self.watch(Keys::one(key), Start::List).await?,
            current_leader: None,
            last_reported_leader: None,
        })
    }
}

impl Leaders {
    /// Returns the current leader's value on the first call, and waits for the next change of leader on later calls.
    /// `None` means that there is no leader. Cancel safe: if the future is dropped, as in a `select!`, no change is
    /// lost.
    pub async fn changed(&mut self) -> Result<Option<Bytes>, Failure> {
        loop {
            match self.watch.event().await? {
                Event::Put { value, .. } => self.current_leader = Some(value),
                Event::Delete(_) | Event::Expire(_) | Event::DeleteRange(_) => self.current_leader = None,
                Event::Listed => {}
                // The watch has missed changes, and will send the election key again. Report nothing until then, since
                // the leader may turn out to be unchanged.
                Event::ReadAgain(_) => {
                    self.current_leader = None;
                    continue;
                }
                Event::Position | Event::Interrupted(_) => continue,
            }
            if self.last_reported_leader.as_ref() != Some(&self.current_leader) {
                self.last_reported_leader = Some(self.current_leader.clone());
                return Ok(self.current_leader.as_ref().map(published_value));
            }
        }
    }
}

/// Extracts the leader's published value from the lock's value, in which it follows the holder's name and a space.
fn published_value(holder: &Bytes) -> Bytes {
    holder.iter().position(|byte| *byte == b' ').map_or_else(Bytes::new, |space| holder.slice(space + 1..))
}
