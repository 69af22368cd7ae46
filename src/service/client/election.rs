//! A leader election is a [`Lock`] whose value tells others where to find the leader.

use std::time::Duration;

use bytes::Bytes;

use super::{Client, Event, Failure, Keys, Lock, Start, Watch};
use crate::env::Env;

/// The leaders of an election, one after the other.
pub struct Leaders {
    watch: Watch,
    /// The value of the key by the events so far.
    holder: Option<Bytes>,
    /// The value that the program has heard of last, once it has.
    reported: Option<Option<Bytes>>,
}

impl<E: Env> Client<E> {
    /// Waits until this program is the leader of the election in `key`. Others then see `value`, such as its address.
    /// It leads as long as it holds the lock, and resigns with [`Lock::unlock`]. See [`Self::lock`] for `ttl`.
    ///
    /// ```no_run
    /// # use matrixkv_service as matrixkv;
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

    /// The value of the present leader of the election in `key`; `None` if it has none.
    pub async fn leader(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, Failure> {
        Ok(self.get(key).await?.map(|holder| value_of(&holder.value)))
    }

    /// Follows the election in `key`. This fails as [`Self::watch`] does.
    pub async fn observe(&self, key: impl AsRef<[u8]>) -> Result<Leaders, Failure> {
        Ok(Leaders { watch: self.watch(Keys::one(key), Start::List).await?, holder: None, reported: None })
    }
}

impl Leaders {
    /// The value of the present leader at first, and then that of each later one. `None` stands for a time without a
    /// leader. If the future is dropped, as in a `select!`, no change is lost.
    pub async fn changed(&mut self) -> Result<Option<Bytes>, Failure> {
        loop {
            match self.watch.event().await? {
                Event::Put { value, .. } => self.holder = Some(value),
                Event::Delete(_) | Event::Expire(_) | Event::DeleteRange(_) => self.holder = None,
                Event::Listed => {}
                // The key is listed again, and may have the same holder.
                Event::ReadAgain(_) => {
                    self.holder = None;
                    continue;
                }
                Event::Position | Event::Interrupted(_) => continue,
            }
            if self.reported.as_ref() != Some(&self.holder) {
                self.reported = Some(self.holder.clone());
                return Ok(self.holder.as_ref().map(value_of));
            }
        }
    }
}

/// The part after the holder's name.
fn value_of(holder: &Bytes) -> Bytes {
    holder.iter().position(|byte| *byte == b' ').map_or_else(Bytes::new, |space| holder.slice(space + 1..))
}
