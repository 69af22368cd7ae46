//! Range scans as streams of rows, which fetch one page at a time.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures_util::{
    Stream, StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use matrixkv_base::threshold::{Threshold, threshold};
use matrixkv_env::Env;

use super::{Client, Failure, Keys};

/// Number of rows requested per page.
const SCAN_PAGE_ROWS: Threshold<usize> = threshold!("client-page-rows", 1000);
/// Number of rows in the first page of a reverse scan, whose caller usually wants only the newest few. Each later page
/// is four times as large, up to [`SCAN_PAGE_ROWS`].
const REVERSE_FIRST_PAGE_ROWS: usize = 16;

/// A stream of the keys and values in a range, in scan order. Each page is read at a single point in time, but the next
/// page may be read at a later one. The [`Stream`] ends after the last row, or after a [`Failure`].
pub struct Rows(BoxStream<'static, Result<(Bytes, Bytes), Failure>>);

impl<E: Env> Client<E> {
    /// Returns a stream of the rows in a range or prefix, in ascending key order. Nothing is read until the stream is
    /// polled.
    ///
    /// ```no_run
    /// # mod matrixkv { pub use {matrixkv_client as client, matrixkv_env as env}; }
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
            let page = client.scan_page(&rest.start, &rest.end, SCAN_PAGE_ROWS.get()).await?;
            let rest = page.next.map(|start| Keys { start, ..rest });
            Ok::<_, Failure>(Some((stream::iter(page.rows.into_iter().map(Ok)), (client, rest))))
        });
        Rows(pages.try_flatten().fuse().boxed())
    }

    /// Returns a stream of rows like [`Self::rows`], but in descending key order.
    pub fn rows_reverse(&self, keys: Keys) -> Rows {
        let first = (self.clone(), Some(keys), REVERSE_FIRST_PAGE_ROWS);
        let pages = stream::try_unfold(first, |(client, rest, rows_max)| async move {
            let Some(rest) = rest.filter(|rest| rest.contains(&rest.start)) else { return Ok(None) };
            let rows_max = rows_max.min(SCAN_PAGE_ROWS.get());
            let page = client.scan_reverse(rest.clone(), rows_max).await?;
            let rest = page.next.map(|end| Keys { end, ..rest });
            Ok::<_, Failure>(Some((stream::iter(page.rows.into_iter().map(Ok)), (client, rest, 4 * rows_max))))
        });
        Rows(pages.try_flatten().fuse().boxed())
    }
}

impl Rows {
    /// Returns the next key and its value. Returns `None` after the last row, and on calls after a failure.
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
