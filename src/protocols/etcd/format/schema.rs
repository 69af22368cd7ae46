//! Declares each message once for both protobuf and JSON. `prost` derives the protobuf codec, and [`crate::api::json`]
//! uses the generated table of fields.

use bytes::Bytes;

/// Describes a field of a protobuf message.
pub(crate) struct Field {
    pub number: u32,
    /// The field's name in etcd's `.proto` files, which is also its JSON name.
    pub name: &'static str,
    pub kind: ProtobufType,
    pub is_repeated: bool,
    /// The names of an enum field's values, indexed by number. Empty for other fields.
    pub enum_values: &'static [&'static str],
}

/// The protobuf type of a field.
#[derive(Clone, Copy)]
pub(crate) enum ProtobufType {
    Signed,
    Unsigned,
    Enum,
    Bool,
    Bytes,
    Text,
    /// A nested message. Its fields are behind a function, because transactions are recursive.
    Message(fn() -> &'static [Field]),
}

/// Maps a Rust type to the protobuf type of a field.
pub(crate) trait FieldType {
    const KIND: ProtobufType;
    const IS_REPEATED: bool = false;
}

macro_rules! scalars {
    ($($type:ty => $kind:ident),*) => { $(impl FieldType for $type { const KIND: ProtobufType = ProtobufType::$kind; })* };
}
scalars!(i64 => Signed, u64 => Unsigned, i32 => Enum, bool => Bool, Bytes => Bytes, String => Text);

impl<T: FieldType> FieldType for Option<T> {
    const KIND: ProtobufType = T::KIND;
}

impl<T: FieldType> FieldType for Vec<T> {
    const KIND: ProtobufType = T::KIND;
    const IS_REPEATED: bool = true;
}

/// Declares protobuf messages. The syntax of a field is
/// `NUMBER name [as "JSON name"]: Type [prost attributes] [in ENUM_VALUE_NAMES],`.
macro_rules! messages {
    ($($message:ident {
        $($number:tt $field:ident $(as $json:literal)?: $outer:ident $(<$inner:ident>)? [$($prost:tt)*] $(in $values:ident)?,)*
    })*) => {$(
        #[derive(Clone, PartialEq, prost::Message)]
        pub struct $message {
            $(#[prost($($prost)*, tag = $number)] pub $field: $outer $(<$inner>)?,)*
        }

        impl $message {
            pub(crate) fn fields() -> &'static [$crate::format::schema::Field] {
                const FIELDS: &[$crate::format::schema::Field] = &[$($crate::format::schema::Field {
                    number: $number,
                    name: [$($json,)? stringify!($field)][0],
                    kind: <$outer $(<$inner>)? as $crate::format::schema::FieldType>::KIND,
                    is_repeated: <$outer $(<$inner>)? as $crate::format::schema::FieldType>::IS_REPEATED,
                    enum_values: [$($values,)? &[] as &[&str]][0],
                }),*];
                FIELDS
            }
        }

        impl $crate::format::schema::FieldType for $message {
            const KIND: $crate::format::schema::ProtobufType = $crate::format::schema::ProtobufType::Message($message::fields);
        }
    )*};
}
pub(crate) use messages;

/// The value of a field in the protobuf wire format.
pub(crate) enum WireValue<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// Splits the next field off `message`, without decoding nested messages. Returns `None` if the bytes are malformed.
pub(crate) fn next_field<'a>(message: &mut &'a [u8]) -> Option<(u32, WireValue<'a>)> {
    use prost::encoding::{WireType, decode_key, decode_varint};
    let (number, wire_type) = decode_key(message).ok()?;
    let length = match wire_type {
        WireType::Varint => return Some((number, WireValue::Number(decode_varint(message).ok()?))),
        WireType::LengthDelimited => usize::try_from(decode_varint(message).ok()?).ok()?,
        WireType::SixtyFourBit => 8,
        WireType::ThirtyTwoBit => 4,
        WireType::StartGroup | WireType::EndGroup => return None,
    };
    Some((number, WireValue::Bytes(message.split_off(..length)?)))
}
