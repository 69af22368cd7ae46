//! The messages of raft, as `.cargo/protobuf-build` generates them.

use protobuf::Message as _;
use raft::eraftpb::{ConfChange, Entry, Message, MessageType};

#[test]
fn an_unknown_value_of_an_enum_is_an_error() {
    // Each message is the tag of the field with its type, and a number.
    assert_eq!(Message::parse_from_bytes(&[0x08, 3]).unwrap().msg_type, MessageType::MsgAppend);
    assert!(Message::parse_from_bytes(&[0x08, 99]).is_err());
    assert!(Entry::parse_from_bytes(&[0x08, 99]).is_err());
    assert!(ConfChange::parse_from_bytes(&[0x10, 99]).is_err());
}
