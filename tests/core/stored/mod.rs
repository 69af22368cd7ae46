//! The conversions of `src/base/stored` give the bytes of release 0.1.6, and read them back. Each test builds those
//! bytes from plain tuples in the way of that release, with its own copy of the magic values.

mod nodes;
mod rows;
mod users;

use std::fmt::Debug;

use matrixkv::wire::{decode, encode};
use serde::{Serialize, de::DeserializeOwned};

/// `value` has the bytes of `released`, and is read back from them, also if another field follows.
#[track_caller]
fn assert_form<T: Serialize + DeserializeOwned + PartialEq + Debug>(value: &T, released: &impl Serialize) {
    assert_eq!(encode(value), encode(released), "{value:?}");
    let (read, next): (T, u8) = decode(&encode(&(released, 9_u8))).unwrap();
    assert_eq!((&read, next), (value, 9));
}
