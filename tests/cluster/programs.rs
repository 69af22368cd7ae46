//! The client for programs in Rust.

use std::{assert_matches, time::Duration};

use futures_util::TryStreamExt;
use matrixkv::client::{Client, Failure, Keys, Step, Txn, When};

use crate::support::{Folder, single, within};

#[test]
fn a_program_in_rust_uses_all_of_its_client() {
    let folder = Folder::new();
    let node = single(&folder, "");
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let _inside = runtime.enter();
    // The first address leads nowhere, and the client goes on to the second.
    let client = Client::new(["127.0.0.1:1".to_owned(), node.plan.address()]);
    let key = [b'a', 0, 0xff, b'/', b'?'];

    runtime.block_on(async {
        assert_eq!(client.get(key).await, Ok(None));
        assert_eq!(client.set_if(key, "1", When::Present).await, Ok(false));
        assert_eq!(client.set_if(key, "1", When::Absent).await, Ok(true));
        let first = client.get(key).await.unwrap().unwrap();
        client.set(key, [0xfe, 0]).await.unwrap();
        assert_eq!(client.set_if(key, "3", When::Version(first.version)).await, Ok(false));
        let second = client.get(key).await.unwrap().unwrap();
        assert!(second.value[..] == [0xfe, 0] && second.version > first.version, "{second:?}");

        client.set("b", "text").await.unwrap();
        client.set("c", "").await.unwrap();
        let page = client.scan([], 2).await.unwrap();
        assert_eq!(page.rows, [(key.to_vec().into(), second.value), ("b".into(), "text".into())]);
        let rest = client.scan(page.next.unwrap(), 2).await.unwrap();
        assert_eq!((rest.rows, rest.next), (vec![("c".into(), "".into())], None));

        // No text can name the start of the second page.
        client.set([0xfe], "1").await.unwrap();
        client.set([0xff], "2").await.unwrap();
        let page = client.scan([0xfe], 1).await.unwrap();
        let rest = client.scan(page.next.expect("another key follows"), 1).await.unwrap();
        assert_eq!((rest.rows, rest.next), (vec![(vec![0xff].into(), "2".into())], None));

        assert_eq!(client.delete_if(key, When::Version(first.version)).await, Ok(false));
        client.delete(key).await.unwrap();
        assert_eq!(client.get(key).await, Ok(None));
        assert_matches!(client.set("", "no key").await, Err(Failure::Invalid(_)));
    });

    runtime.block_on(client.set_for("short", "1", Duration::from_millis(50))).unwrap();
    within("the lifetime is over", || runtime.block_on(client.get("short")) == Ok(None));

    drop(node);
    let refused = runtime.block_on(client.set("b", "2"));
    assert_matches!(refused, Err(Failure::NotNow(_)), "it did not happen: {refused:?}");
}

#[tokio::test]
async fn a_stream_has_the_rows_of_its_range_from_all_pages() {
    let folder = Folder::new();
    let node = single(&folder, "");
    let client = Client::new([node.plan.address()]).with_retries(Duration::from_secs(60));
    let key = |prefix: u8, number: u16| [&[prefix][..], &number.to_be_bytes()].concat();
    for (prefix, numbers) in [(b'a', 0..1000), (b'a', 1000..1500), (b'b', 0..5), (0xfe, 0..3), (0xff, 0..2)] {
        let rows = numbers.fold(Txn::new(), |txn, number| txn.then(Step::set(key(prefix, number), "v")));
        client.txn(&rows).await.unwrap();
    }
    let keys = async |keys| client.rows(keys).map_ok(|(key, _)| key.to_vec()).try_collect::<Vec<_>>().await.unwrap();
    assert_eq!(keys(Keys::prefix("a")).await, Vec::from_iter((0..1500).map(|number| key(b'a', number))));
    assert_eq!(keys(Keys::range(key(b'b', 4), key(0xfe, 1))).await, [key(b'b', 4), key(0xfe, 0)]);
    assert_eq!(keys(Keys::prefix([0xff])).await.len(), 2);
    assert!(keys(Keys::range("b", "a")).await.is_empty());

    for range in [Keys::all(), Keys::prefix("a"), Keys::prefix([0xfe]), Keys::one(key(b'b', 1)), Keys::range("b", "a")]
    {
        let rows = client.rows_reverse(range.clone());
        let mut backwards: Vec<_> = rows.map_ok(|(key, _)| key.to_vec()).try_collect().await.unwrap();
        backwards.reverse();
        assert_eq!(backwards, keys(range).await);
    }
    let newest = client.scan_reverse(Keys::prefix("a"), 1).await.unwrap();
    assert_eq!(newest.rows, [(key(b'a', 1499).into(), "v".into())]);
}
