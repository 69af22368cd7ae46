//! Converts between JSON and protobuf like etcd's JSON gateway: bytes are base64, and 64-bit integers are strings.

use std::io::Write;

use base64::{
    Engine, alphabet,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig, general_purpose::STANDARD},
};
use prost::encoding::{WireType, encode_key, encode_varint};
use serde_json::{Value, json};

use crate::format::{
    Status,
    schema::{Field, ProtobufType, WireValue, next_field},
};

const ANY_PADDING: GeneralPurposeConfig =
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent);
const BASE64_DECODERS: [GeneralPurpose; 2] =
    [GeneralPurpose::new(&alphabet::STANDARD, ANY_PADDING), GeneralPurpose::new(&alphabet::URL_SAFE, ANY_PADDING)];

/// Encodes the JSON object `value` as a protobuf message with the given `fields`.
pub(crate) fn to_protobuf(value: &Value, fields: &[Field]) -> Result<Vec<u8>, Status> {
    let mut message = Vec::new();
    for (name, value) in value.as_object().ok_or_else(|| Status::invalid("a message must be a JSON object"))? {
        // Ignore unknown fields, as etcd does. Its clients rely on that.
        let Some(field) = fields.iter().find(|field| matches_name(field, name)) else { continue };
        match value {
            Value::Null => {}
            Value::Array(values) if field.is_repeated => {
                values.iter().try_for_each(|value| encode_field(field, value, &mut message))?
            }
            _ if field.is_repeated => return Err(Status::invalid(format_args!("{} must be a list", field.name))),
            value => encode_field(field, value, &mut message)?,
        }
    }
    Ok(message)
}

/// Returns whether the JSON key `name` refers to `field`. Camel case is accepted too, such as `rangeEnd` for
/// `range_end`.
fn matches_name(field: &Field, name: &str) -> bool {
    let letters = field.name.bytes().filter(|letter| *letter != b'_');
    field.name == name || letters.map(|letter| letter.to_ascii_lowercase()).eq(name.to_ascii_lowercase().bytes())
}

/// Parses an integer in floating-point notation, such as `10.0` or `1e3`, as written by languages that have only
/// floats. Values from 2^53 up are rejected, because they may have been rounded.
fn parse_integral_float(value: &Value) -> Option<i64> {
    let number = value.as_f64().or_else(|| value.as_str()?.parse().ok())?;
    (number.fract() == 0.0 && number.abs() < (1_u64 << 53) as f64).then_some(number as i64)
}

fn encode_field(field: &Field, value: &Value, message: &mut Vec<u8>) -> Result<(), Status> {
    let invalid = |expected: &str| Status::invalid(format_args!("{} must be {expected}", field.name));
    let text = value.as_str();
    let signed = || {
        value
            .as_i64()
            .or_else(|| text?.parse().ok())
            .or_else(|| parse_integral_float(value))
            .map(|number| number as u64)
    };
    let owned;
    let wire = match field.kind {
        ProtobufType::Signed => WireValue::Number(signed().ok_or_else(|| invalid("a whole number of 64 bits"))?),
        ProtobufType::Unsigned => {
            let number =
                value.as_u64().or_else(|| text?.parse().ok()).or_else(|| parse_integral_float(value)?.try_into().ok());
            WireValue::Number(number.ok_or_else(|| invalid("a whole number that is not negative"))?)
        }
        ProtobufType::Enum => {
            let by_name = field.enum_values.iter().position(|name| Some(*name) == text).map(|index| index as u64);
            let number = by_name.or_else(signed).filter(|number| *number < field.enum_values.len() as u64);
            WireValue::Number(number.ok_or_else(|| invalid(&format!("one of {}", field.enum_values.join(", "))))?)
        }
        ProtobufType::Bool => WireValue::Number(value.as_bool().ok_or_else(|| invalid("true or false"))?.into()),
        ProtobufType::Text => WireValue::Bytes(text.ok_or_else(|| invalid("a string"))?.as_bytes()),
        ProtobufType::Bytes => {
            let decode = |text: &str| BASE64_DECODERS.iter().find_map(|alphabet| alphabet.decode(text).ok());
            // Retry without line breaks, which the `base64` command and MIME encoders insert.
            let decoded = text.and_then(|text| decode(text).or_else(|| decode(&text.replace(['\r', '\n'], ""))));
            owned = decoded.ok_or_else(|| invalid("a string in base64"))?;
            WireValue::Bytes(&owned)
        }
        ProtobufType::Message(fields) => {
            owned = to_protobuf(value, fields())?;
            WireValue::Bytes(&owned)
        }
    };
    match wire {
        WireValue::Number(number) => {
            encode_key(field.number, WireType::Varint, message);
            encode_varint(number, message);
        }
        WireValue::Bytes(bytes) => {
            encode_key(field.number, WireType::LengthDelimited, message);
            encode_varint(bytes.len() as u64, message);
            message.extend_from_slice(bytes);
        }
    }
    Ok(())
}

/// Appends the JSON form of a protobuf `message` that this server has encoded to `out`. As in protobuf, fields with
/// default values are omitted.
pub(crate) fn write_message(message: &[u8], fields: &[Field], out: &mut Vec<u8>) {
    out.push(b'{');
    let start = out.len();
    for field in fields {
        let mut rest = message;
        let mut count = 0;
        while let Some((number, value)) = next_field(&mut rest) {
            if number != field.number {
                continue;
            }
            if out.len() > start {
                out.push(b',');
            }
            if count == 0 {
                let opening = ["\"", field.name, if field.is_repeated { "\":[" } else { "\":" }];
                opening.iter().for_each(|text| out.extend_from_slice(text.as_bytes()));
            }
            count += 1;
            write_value(field, value, out);
        }
        if field.is_repeated && count > 0 {
            out.push(b']');
        }
    }
    out.push(b'}');
}

fn write_value(field: &Field, value: WireValue<'_>, out: &mut Vec<u8>) {
    let written = match (field.kind, value) {
        (ProtobufType::Message(fields), WireValue::Bytes(message)) => return write_message(message, fields(), out),
        (ProtobufType::Signed, WireValue::Number(number)) => write!(out, "\"{}\"", number as i64),
        (ProtobufType::Unsigned, WireValue::Number(number)) => write!(out, "\"{number}\""),
        (ProtobufType::Enum, WireValue::Number(number)) => write!(out, "\"{}\"", field.enum_values[number as usize]),
        (ProtobufType::Bool, WireValue::Number(number)) => write!(out, "{}", number != 0),
        (ProtobufType::Bytes, WireValue::Bytes(bytes)) => write!(out, "\"{}\"", STANDARD.encode(bytes)),
        (ProtobufType::Text, WireValue::Bytes(text)) => write!(out, "{}", json!(String::from_utf8_lossy(text))),
        _ => unreachable!("a field's wire type does not match its declared type"),
    };
    written.expect("writing to a Vec cannot fail");
}

/// Returns the JSON body of a failed call.
pub(crate) fn error_body(status: &Status) -> Vec<u8> {
    json!({ "error": status.message, "code": status.code.0, "message": status.message }).to_string().into()
}

/// Returns the JSON line that ends a failed stream.
pub(crate) fn stream_error_line(status: &Status) -> Vec<u8> {
    let http = http::StatusCode::from_u16(status.code.http_status()).ok().and_then(|code| code.canonical_reason());
    let error = json!({ "grpc_code": status.code.0, "http_code": status.code.http_status(), "message": status.message, "http_status": http });
    format!("{}\n", json!({ "error": error })).into()
}
