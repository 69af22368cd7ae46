//! A scan of a range as a stream, which reads one page after the other.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures_util::{
    Stream, StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};

use super::{Client, Failure, Keys};
use crate::{
    env::Env,
    threshold::{Threshold, threshold},
};

/// Rows of one request.
const PAGE_ROWS: Threshold<usize> = threshold!("client-page-rows", 1000);
/// Rows of the first request of a reverse scan, whose caller mostly wants the newest few. Each later one has four times
/// as many.
const FIRST_REVERSE_ROWS: usize = 16;

/// Keys with their values, in the order of their scan. Each page shows one moment, and the next one may show a later
/// moment. As a [`Stream`] it ends after the last row, or behind a [`Failure`].
pub struct Rows(BoxStream<'static, Result<(Bytes, Bytes), Failure>>);

impl<E: Env> Client<E> {
    /// The rows of a range or a prefix, ascending. Nothing is read before the first row is asked for.
    ///
    /// ```no_run
    /// # use matrixkv_service as matrixkv;
    /// use matrixkv::client::{Client, Failure, Keys};
    ///
    /// async fn print_jobs(client: &Client) -> Result<(), Failure> {
    ///     let mut rows = client.rows(Keys::prefix("jobs/"));
    ///     while let Some((key, value)) = rows.row().await? {
    ///         println!("{key:?}: {value:?}");
    ///     }
    ///     Ok(())
    /// }
    /// ```
    pub fn rows(&self, keys: Keys) -> Rows {
        let pages = stream::try_unfold((self.clone(), Some(keys)), |(client, rest)| async move {
            let Some(rest) = rest.filter(|rest| rest.contains(&rest.start)) else { return Ok(None) };
            let page = client.scan_page(&rest.start, &rest.end, PAGE_ROWS.get()).await?;
            let rest = page.next.map(|start| Keys { start, ..rest });
            Ok::<_, Failure>(Some((stream::iter(page.rows.into_iter().map(Ok)), (client, rest))))
        });
        Rows(pages.try_flatten().fuse().boxed())
    }

    /// As [`Self::rows`], from the last key backwards.
    pub fn rows_reverse(&self, keys: Keys) -> Rows {
        let first = (self.clone(), Some(keys), FIRST_REVERSE_ROWS);
        let pages = stream::try_unfold(first, |(client, rest, rows_max)| async move {
            let Some(rest) = rest.filter(|rest| rest.contains(&rest.start)) else { return Ok(None) };
            let rows_max = rows_max.min(PAGE_ROWS.get());
            let page = client.scan_reverse(rest.clone(), rows_max).await?;
            let rest = page.next.map(|end| Keys { end, ..rest });
            Ok::<_, Failure>(Some((stream::iter(page.rows.into_iter().map(Ok)), (client, rest, 4 * rows_max))))
        });
        Rows(pages.try_flatten().fuse().boxed())
    }
}

impl Rows {
    /// The next key with its value; `None` after the last one, and after a failure.
    pub async fn row(&mut self) -> Result<Option<(Bytes, Bytes)>, Failure> {
        self.0.try_next().await
    }
}

impl Stream for Rows {
    type Item = Result<(Bytes, Bytes), Failure>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(context)
    }
}
