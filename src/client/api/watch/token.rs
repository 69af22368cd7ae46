//! Resume tokens, which record the revision that a watcher has reached in each part of its range.
//!
//! A short token is sent as the `id` of each event. A long token would be larger than the events, so these carry a
//! `step` instead: only the spans that changed since the previous event.

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use matrixkv_base::threshold::{Threshold, threshold};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{EventWithResumeToken, RangeMap};

/// The format version. It is the first byte of every encoded resume token, and of every `step` (the difference between
/// two consecutive tokens).
const TOKEN_FORMAT_VERSION: u8 = 1;

/// The maximum number of spans (key ranges with their own revision) in a resume token that is sent in full with each
/// event.
const SHORT_TOKEN_SPANS_MAX: Threshold<usize> = threshold!("short-token-spans", 16);

/// The maximum total size in bytes of the keys that divide a resume token into spans (key ranges with their own
/// revision). Up to this size, a token may be sent in full with each event instead of as a difference from the previous
/// one.
const SHORT_TOKEN_BYTES_MAX: Threshold<usize> = threshold!("short-token-bytes", 1024);

/// The reason why a watch token cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadToken {
    /// The token's checksum or content is invalid.
    #[error("the token is cut off or altered; pass the whole id of an event")]
    Corrupt,
    /// The token has a newer format than this build supports.
    #[error("the token was made by a newer build")]
    NewerFormat,
    /// The token has more than [`Token::SPANS_MAX`] spans (key ranges with their own revision).
    #[error("the token has more than {} spans", Token::SPANS_MAX)]
    TooLong,
}

/// A decoded watch token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Token {
    /// Identifies the cluster, and the incarnation (process run) of the node that issued the token. Clients treat it as
    /// opaque.
    pub cluster: u64,
    /// The first watched key.
    pub start: Vec<u8>,
    /// The exclusive end of the watched range; empty if the range has no upper bound.
    pub end: Vec<u8>,
    /// Whether the watch began by listing the existing keys.
    pub has_initial_list: bool,
    /// Whether the initial listing of existing keys is still in progress, so that the `listed` event is yet to come.
    pub is_listing: bool,
    /// For each key, the revision up to which its changes have been delivered, or `None` if the initial listing has not
    /// reached the key yet.
    pub delivered_revisions_by_range: RangeMap<Option<u64>>,
}

/// The serialized form of a [`Token`].
#[derive(Serialize, Deserialize)]
struct EncodedToken<'a> {
    cluster: u64,
    lists: bool,
    is_listing: bool,
    start: &'a [u8],
    /// The token's spans: consecutive key ranges, each given by its end key and the revision delivered so far. Each
    /// span starts where the previous one ends.
    #[serde(borrow, deserialize_with = "deserialize_bounded_spans")]
    spans: Vec<(&'a [u8], Option<u64>)>,
}

/// The difference between two consecutive resume tokens: the start, end and new revision of each key range that has
/// advanced.
#[derive(Serialize, Deserialize)]
struct TokenDelta {
    is_listing: bool,
    spans: Vec<(Vec<u8>, Vec<u8>, Option<u64>)>,
}

impl Token {
    /// The maximum number of spans (key ranges with their own revision) that [`Token::decode`] accepts.
    pub const SPANS_MAX: usize = 1 << 16;

    /// Decodes a token from the `id` of an event.
    pub fn decode(text: &str) -> Result<Token, BadToken> {
        let bytes = decode_with_checksum(TOKEN_FORMAT_VERSION, text)?;
        let EncodedToken { cluster, lists: has_initial_list, is_listing, start, spans } =
            match postcard::take_from_bytes(&bytes) {
                Ok((encoded, [])) => encoded,
                Err(postcard::DeserializerError::Custom(_)) => return Err(BadToken::TooLong),
                _ => return Err(BadToken::Corrupt),
            };
        let mut delivered_revisions_by_range = RangeMap::default();
        let mut from = start;
        for (index, &(end, revision)) in spans.iter().enumerate() {
            let is_ascending = if end.is_empty() { index + 1 == spans.len() } else { from < end };
            if !is_ascending || revision.is_none() && !is_listing {
                return Err(BadToken::Corrupt);
            }
            delivered_revisions_by_range.set(from, end, revision);
            from = end;
        }
        if spans.is_empty() || is_listing && !has_initial_list {
            return Err(BadToken::Corrupt);
        }
        Ok(Token {
            cluster,
            start: start.to_vec(),
            end: from.to_vec(),
            has_initial_list,
            is_listing,
            delivered_revisions_by_range,
        })
    }

    /// Encodes the token for use as the `id` of an event.
    pub fn encode(&self) -> String {
        let Token { cluster, has_initial_list, is_listing, .. } = *self;
        let spans = self
            .delivered_revisions_by_range
            .within(&self.start, &self.end)
            .map(|(_, end, revision)| (end, revision))
            .collect();
        encode_with_checksum(
            TOKEN_FORMAT_VERSION,
            &EncodedToken { cluster, lists: has_initial_list, is_listing, start: &self.start, spans },
        )
    }

    /// Returns whether the token is small enough to be sent in full as the `id` of each event.
    pub fn fits_in_event_id(&self) -> bool {
        let inner = || self.delivered_revisions_by_range.within(&self.start, &self.end).skip(1);
        inner().nth(SHORT_TOKEN_SPANS_MAX.get() - 1).is_none()
            && inner().map(|(start, ..)| start.len()).sum::<usize>() <= SHORT_TOKEN_BYTES_MAX.get()
    }

    /// Encodes the difference between this token and the previous one, which differs only within the `changed` ranges.
    /// The result is sent as an event's `step` line.
    pub fn encode_delta<'a>(&'a self, changed: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> String {
        let spans = changed.flat_map(|(start, end)| self.delivered_revisions_by_range.within(start, end));
        let spans = spans.map(|(start, end, revision)| (start.to_vec(), end.to_vec(), revision)).collect();
        encode_with_checksum(TOKEN_FORMAT_VERSION, &TokenDelta { is_listing: self.is_listing, spans })
    }

    fn apply_delta(&mut self, text: &str) -> Result<(), BadToken> {
        let TokenDelta { is_listing, spans } = decode_owned(text)?;
        if spans.iter().any(|(start, end, _)| !end.is_empty() && end <= start) {
            return Err(BadToken::Corrupt);
        }
        self.is_listing = is_listing;
        for (start, end, revision) in spans {
            self.delivered_revisions_by_range.set(&start, &end, revision);
        }
        Ok(())
    }
}

/// A client's position in a watch. The default position is that of a client which has received no message yet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Position(Option<Token>);

impl Position {
    /// Creates the position that `token` encodes.
    pub fn from_token(token: &str) -> Result<Position, BadToken> {
        Ok(Position(Some(Token::decode(token)?)))
    }

    /// Advances past `message`. All messages of a stream must be applied, in order.
    pub fn apply(&mut self, message: &EventWithResumeToken) -> Result<(), BadToken> {
        match (&message.id, &message.token_delta) {
            (Some(id), _) => *self = Position::from_token(id)?,
            (None, Some(step)) => self.0.as_mut().ok_or(BadToken::Corrupt)?.apply_delta(step)?,
            (None, None) => {}
        }
        Ok(())
    }

    /// Returns the token that resumes the watch at this position, or `None` before the first message.
    pub fn token(&self) -> Option<String> {
        self.0.as_ref().map(Token::encode)
    }

    /// Returns the decoded token of this position, or `None` before the first message.
    pub fn decoded_token(&self) -> Option<&Token> {
        self.0.as_ref()
    }
}

/// Encodes the `format` byte, the serialized `content` and a CRC-32 as URL-safe base64.
pub fn encode_with_checksum(format: u8, content: &impl Serialize) -> String {
    let mut bytes = Vec::with_capacity(96);
    bytes.push(format);
    postcard::to_extend(content, &mut bytes).expect("writing to a Vec cannot fail");
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    BASE64_URL_SAFE_NO_PAD.encode(bytes)
}

/// Decodes a text from [`encode_with_checksum`], verifies its checksum and format, and returns the serialized content.
pub fn decode_with_checksum(format: u8, text: &str) -> Result<Vec<u8>, BadToken> {
    let bytes = BASE64_URL_SAFE_NO_PAD.decode(text).map_err(|_| BadToken::Corrupt)?;
    let (sealed, _) = (bytes.split_last_chunk())
        .filter(|(sealed, sum)| crc32fast::hash(sealed) == u32::from_le_bytes(**sum))
        .ok_or(BadToken::Corrupt)?;
    match sealed {
        [found, content @ ..] if *found == format => Ok(content.to_vec()),
        [found, ..] if *found > format => Err(BadToken::NewerFormat),
        _ => Err(BadToken::Corrupt),
    }
}

fn decode_owned<T: DeserializeOwned>(text: &str) -> Result<T, BadToken> {
    postcard::from_bytes(&decode_with_checksum(TOKEN_FORMAT_VERSION, text)?).map_err(|_| BadToken::Corrupt)
}

/// Deserializes the key ranges of a resume token, and caps their count while doing so: a range that is encoded in 2
/// bytes takes 32 bytes in memory.
fn deserialize_bounded_spans<'de, D: serde::Deserializer<'de>, T: Deserialize<'de>>(
    reader: D,
) -> Result<Vec<T>, D::Error> {
    struct Spans<T>(Vec<T>);

    impl<'de, T: Deserialize<'de>> serde::de::Visitor<'de> for Spans<T> {
        type Value = Vec<T>;

        fn expecting(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            out.write_str("spans")
        }

        fn visit_seq<A: serde::de::SeqAccess<'de>>(mut self, mut spans: A) -> Result<Vec<T>, A::Error> {
            while let Some(span) = spans.next_element()? {
                if self.0.len() == Token::SPANS_MAX {
                    return Err(serde::de::Error::custom(BadToken::TooLong));
                }
                self.0.push(span);
            }
            Ok(self.0)
        }
    }

    reader.deserialize_seq(Spans(Vec::new()))
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, option, prelude::*};

    use super::{
        super::{Event, range_map::tests::any_range},
        *,
    };

    fn token_before_listing() -> Token {
        Token {
            cluster: 7,
            start: vec![],
            end: vec![],
            has_initial_list: true,
            is_listing: true,
            delivered_revisions_by_range: RangeMap::default(),
        }
    }

    proptest! {
        #[test]
        fn applying_token_differences_reproduces_the_full_token(sets in vec((any_range(), option::of(0..4_u64)), 0..12)) {
            let mut token = token_before_listing();
            let mut position = Position::from_token(&token.encode()).unwrap();
            for ((start, end), revision) in sets {
                token.delivered_revisions_by_range.set(&start, &end, revision);
                let step = Some(token.encode_delta([(&start[..], &end[..])].into_iter()));
                position.apply(&EventWithResumeToken { event: Event::Position, id: None, token_delta: step }).unwrap();
                prop_assert_eq!(position.token(), Some(token.encode()));
                prop_assert_eq!(&Token::decode(&token.encode()).unwrap(), &token);
            }
        }

        #[test]
        fn decoding_never_panics_on_a_valid_checksum(content in vec(0..4_u8, 0..16)) {
            let mut bytes = [&[TOKEN_FORMAT_VERSION][..], &content].concat();
            bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
            if let Ok(token) = Token::decode(&BASE64_URL_SAFE_NO_PAD.encode(bytes)) {
                prop_assert_eq!(Token::decode(&token.encode()), Ok(token));
            }
        }
    }

    #[test]
    fn a_truncated_or_altered_token_is_rejected() {
        let mut token = token_before_listing();
        token.delivered_revisions_by_range.set(b"a", b"b", Some(300));
        let text = token.encode();
        for index in 0..text.len() {
            let other = if &text[index..=index] == "A" { "B" } else { "A" };
            assert_eq!(Token::decode(&text[..index]), Err(BadToken::Corrupt));
            assert_eq!(Token::decode(&[&text[..index], other, &text[index + 1..]].concat()), Err(BadToken::Corrupt));
        }
    }

    #[test]
    fn the_spans_of_a_token_are_limited() {
        let mut token = token_before_listing();
        for number in 1..=Token::SPANS_MAX as u32 {
            assert_eq!(token.fits_in_event_id(), number <= 16);
            token.delivered_revisions_by_range.set(&number.to_be_bytes(), b"", Some(number.into()));
        }
        assert_eq!(Token::decode(&token.encode()), Err(BadToken::TooLong));
        token.delivered_revisions_by_range.set(b"", b"", Some(1));
        assert!(token.encode().len() < 20);
    }
}
