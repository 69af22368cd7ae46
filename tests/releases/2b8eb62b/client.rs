//! A program against the crate `matrixkv` of 2b8eb62b, with the items that 2002c912 lacks.

use matrixkv::client::{Client, Keys};

pub async fn main(address: &str) {
    let client = Client::new([address]);
    for key in ["order/1", "order/2", "order/3"] {
        client.set(key, "v").await.unwrap();
    }
    let page = client.scan_reverse(Keys::prefix("order/"), 2).await.unwrap();
    assert_eq!(Vec::from_iter(page.rows.iter().map(|(key, _)| &key[..])), [b"order/3", b"order/2"]);

    let mut rows = client.rows_reverse(Keys::prefix("order/"));
    for expected in [b"order/3", b"order/2", b"order/1"] {
        assert_eq!(&rows.row().await.unwrap().unwrap().0[..], expected);
    }
    assert!(rows.row().await.unwrap().is_none());
}
