//! Declares a message once, for protobuf and for JSON: `prost` derives its codec, and [`crate::api::json`] reads its table
//! of fields.

use bytes::Bytes;

/// A field of a message.
pub(crate) struct Field {
    pub number: u32,
    /// The name in etcd's files, which JSON uses too.
    pub name: &'static str,
    pub kind: Kind,
    pub is_repeated: bool,
    /// Of an enum: the names of its values, from zero.
    pub values: &'static [&'static str],
}

/// The type of a field.
#[derive(Clone, Copy)]
pub(crate) enum Kind {
    Signed,
    Unsigned,
    Enum,
    Bool,
    Bytes,
    Text,
    /// A function, since transactions contain themselves.
    Message(fn() -> &'static [Field]),
}

/// A Rust type that a field can have.
pub(crate) trait Shape {
    const KIND: Kind;
    const IS_REPEATED: bool = false;
}

macro_rules! scalars {
    ($($type:ty => $kind:ident),*) => { $(impl Shape for $type { const KIND: Kind = Kind::$kind; })* };
}
scalars!(i64 => Signed, u64 => Unsigned, i32 => Enum, bool => Bool, Bytes => Bytes, String => Text);

impl<T: Shape> Shape for Option<T> {
    const KIND: Kind = T::KIND;
}

impl<T: Shape> Shape for Vec<T> {
    const KIND: Kind = T::KIND;
    const IS_REPEATED: bool = true;
}

/// Each field is `NUMBER name [as "JSON name"]: Type [attributes of prost] [in NAMES_OF_AN_ENUM],`.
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
                    kind: <$outer $(<$inner>)? as $crate::format::schema::Shape>::KIND,
                    is_repeated: <$outer $(<$inner>)? as $crate::format::schema::Shape>::IS_REPEATED,
                    values: [$($values,)? &[] as &[&str]][0],
                }),*];
                FIELDS
            }
        }

        impl $crate::format::schema::Shape for $message {
            const KIND: $crate::format::schema::Kind = $crate::format::schema::Kind::Message($message::fields);
        }
    )*};
}
pub(crate) use messages;

/// The value of a field on the wire.
pub(crate) enum Wire<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// Takes the next field from `message`, without decoding what it contains. `None` if the bytes are malformed.
pub(crate) fn next_field<'a>(message: &mut &'a [u8]) -> Option<(u32, Wire<'a>)> {
    use prost::encoding::{WireType, decode_key, decode_varint};
    let (number, wire_type) = decode_key(message).ok()?;
    let length = match wire_type {
        WireType::Varint => return Some((number, Wire::Number(decode_varint(message).ok()?))),
        WireType::LengthDelimited => usize::try_from(decode_varint(message).ok()?).ok()?,
        WireType::SixtyFourBit => 8,
        WireType::ThirtyTwoBit => 4,
        WireType::StartGroup | WireType::EndGroup => return None,
    };
    Some((number, Wire::Bytes(message.split_off(..length)?)))
}
