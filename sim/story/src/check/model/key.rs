//! The state of one key, and the effect of each action on it, as `docs/api.md` and `docs/redis.md` describe them. It
//! shares no code with the product.

use std::{fmt, time::Duration};

use bytes::Bytes;
use matrixkv::wire::When;

use super::{
    call::{Action, Call, Claim, Ttl, TtlIf},
    time::{Expiry, Timing},
};
use crate::show;

/// The default of `[limits] value-bytes-max`.
const VALUE_BYTES_MAX: usize = 8 << 20;

/// The state of a key.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    pub value: Option<Bytes>,
    pub expiry: Option<Expiry>,
    pub version: Version,
}

/// The version of a key, as far as answers have shown it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Version {
    /// The highest that was shown.
    shown: u64,
    /// Whether the key still has that one. Otherwise it has a higher one.
    pub is_current: bool,
}

/// The end of an action.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    Unchanged,
    Written,
    Invalid,
}

impl Version {
    /// Whether an answer may show `number`. From then on the version is known.
    fn may_show(&mut self, number: u64) -> bool {
        let fits = if self.is_current { number == self.shown } else { number > self.shown };
        *self = Version { shown: number, is_current: true };
        fits
    }
}

/// Whether an answer may show `shown` for a key with `version`; either is `None` for a missing key.
pub(super) fn may_show(version: Option<&mut Version>, shown: Option<u64>) -> bool {
    match (version, shown) {
        (Some(version), Some(shown)) => version.may_show(shown),
        (version, shown) => version.is_none() && shown.is_none(),
    }
}

impl Key {
    /// The possible ends of `action`. There are two where a condition depends on what no answer has shown.
    pub fn act(&self, action: &Action, moment: &Moment) -> Vec<(Key, Effect)> {
        let old = self.value.clone().unwrap_or_default();
        let keeping_ttl = |value: Option<Vec<u8>>| match value {
            Some(value) => vec![(Key { value: Some(value.into()), ..self.clone() }, Effect::Written)],
            None => vec![(self.clone(), Effect::Invalid)],
        };
        let (holds, value, ttl) = match action {
            Action::IfValue(expected, action) if self.value.as_ref() == Some(expected) => {
                return self.act(action, moment);
            }
            Action::Read | Action::IfValue(..) => return vec![(self.clone(), Effect::Unchanged)],
            Action::SetRange(_, part) if part.is_empty() => return vec![(self.clone(), Effect::Unchanged)],
            Action::SetRange(at, part) => return keeping_ttl(overwritten(&old, *at, part)),
            Action::Append(tail) => return keeping_ttl(Some([&old[..], tail].concat())),
            Action::Add(by) => {
                return keeping_ttl(self.number::<i64>().and_then(|old| old.checked_add(*by)).map(digits));
            }
            Action::AddFloat(by) => return keeping_ttl(sum_of_quarters(self.value.as_deref().unwrap_or(b"0"), *by)),
            Action::Put(value, when, ttl) => (self.meets(*when), Some(value.clone()), *ttl),
            Action::Remove(when) => (self.meets(*when), None, Ttl::Over),
            Action::Expire(ttl, condition) => (self.takes_ttl(*ttl, *condition, moment), self.value.clone(), *ttl),
        };
        let (value, expiry) = match ttl {
            Ttl::Keep => (value, self.expiry),
            Ttl::Forever => (value, None),
            Ttl::For(_) | Ttl::Until(..) => {
                (value, Some(Expiry { answered: moment.call.received, ..moment.expiry(ttl) }))
            }
            Ttl::Over => (None, None),
        };
        let written = (holds != Some(false)).then(|| (Key { value, expiry, ..self.clone() }, Effect::Written));
        let unchanged = (holds != Some(true)).then(|| (self.clone(), Effect::Unchanged));
        written.into_iter().chain(unchanged).collect()
    }

    /// A missing key counts as 0.
    fn number<N: std::str::FromStr>(&self) -> Option<N> {
        str::from_utf8(self.value.as_deref().unwrap_or(b"0")).ok()?.parse().ok()
    }

    /// Whether the condition holds; `None` if it may.
    fn meets(&self, when: When) -> Option<bool> {
        let Version { shown, is_current } = self.version;
        match when {
            When::Always => Some(true),
            When::Absent => Some(self.value.is_none()),
            When::Present => Some(self.value.is_some()),
            When::Version(number) if self.value.is_some() && !is_current && number > shown => None,
            When::Version(number) => Some(self.value.is_some() && is_current && number == shown),
        }
    }

    /// Whether the key takes a new TTL; `None` if it may.
    fn takes_ttl(&self, ttl: Ttl, condition: TtlIf, moment: &Moment) -> Option<bool> {
        let Some(expiry) = self.expiry else {
            let takes = matches!(condition, TtlIf::Always | TtlIf::Unlimited | TtlIf::Shorter);
            return Some(takes && self.value.is_some());
        };
        let new = moment.expiry(ttl);
        let (old_least, old_most) = moment.left(expiry);
        let (new_least, new_most) = moment.left(new);
        let is_longer = if new_least > old_most { Some(true) } else { (new_most < old_least).then_some(false) };
        // Two ends that clients have named are compared as they are, whatever the clocks of their nodes showed.
        let (is_longer, is_shorter) = match new.named_end.zip(expiry.named_end) {
            Some((new, old)) => (Some(new > old), Some(new < old)),
            None => (is_longer, is_longer.map(|is_longer| !is_longer)),
        };
        match condition {
            TtlIf::Always | TtlIf::Limited => Some(true),
            TtlIf::Unlimited => Some(false),
            TtlIf::Longer => is_longer,
            TtlIf::Shorter | TtlIf::LimitedAndShorter => is_shorter,
        }
    }
}

/// A call that happens at some time up to `until`.
pub(super) struct Moment<'a> {
    pub call: &'a Call,
    pub timing: &'a Timing,
    pub until: Duration,
}

impl Moment<'_> {
    /// The TTL that the call begins, as long as it has no answer.
    fn expiry(&self, ttl: Ttl) -> Expiry {
        let (duration, named_end) = match ttl {
            Ttl::For(duration) => (duration, None),
            Ttl::Until(duration, end) => (duration, Some(end)),
            Ttl::Keep | Ttl::Forever | Ttl::Over => (Duration::ZERO, None),
        };
        Expiry { ttl: duration, asked: self.call.sent, answered: None, named_end }
    }

    /// The least and the most that is left of a TTL.
    fn left(&self, expiry: Expiry) -> (Duration, Duration) {
        (self.timing.least_left(expiry, self.until), self.timing.most_left(expiry, self.call.sent))
    }

    pub fn holds(&self, claim: &Claim, before: &Key, after: &Key, effect: Effect) -> bool {
        match claim {
            Claim::Invalid => effect == Effect::Invalid,
            _ if effect == Effect::Invalid => false,
            Claim::Found(value) => before.value == *value,
            Claim::Part(from, to, bytes) => part(before.value.as_deref().unwrap_or_default(), *from, *to) == bytes,
            Claim::Exists(is_there) => before.value.is_some() == *is_there,
            Claim::Left(None) => before.expiry.is_none(),
            Claim::Left(Some(millis)) => before.expiry.map(|expiry| self.left(expiry)).is_some_and(|(least, most)| {
                least.as_millis() as u64 <= *millis.end() && *millis.start() <= most.as_millis() as u64
            }),
            Claim::Ends(end, left) => match before.expiry.and_then(|expiry| expiry.named_end) {
                Some(named) => end.contains(&named),
                None => left.is_some() && self.holds(&Claim::Left(left.clone()), before, after, effect),
            },
            Claim::Done(is_done) => (effect == Effect::Written) == *is_done,
            Claim::Leaves(value) => after.value.as_ref() == Some(value),
            Claim::Length(length) => after.value.as_ref().map_or(0, Bytes::len) == *length,
            // These depend on other steps, so the state checks them.
            Claim::Version(_) | Claim::ExistsUnlikePrevious => true,
        }
    }
}

fn digits(number: impl ToString) -> Vec<u8> {
    number.to_string().into_bytes()
}

/// The exact sum of a decimal and `by`, which both are multiples of a quarter; `None` if `old` is no number.
fn sum_of_quarters(old: &[u8], by: f64) -> Option<Vec<u8>> {
    let old = str::from_utf8(old).ok().filter(|old| !old.is_empty())?;
    let (whole, fraction) = old.split_once('.').unwrap_or((old, ""));
    let hundredths = format!("{whole}{fraction:0<2}").parse::<i128>().ok()? + (by * 100.0) as i128;
    let text =
        format!("{}{}.{:02}", if hundredths < 0 { "-" } else { "" }, hundredths.abs() / 100, hundredths.abs() % 100);
    Some(text.trim_end_matches('0').trim_end_matches('.').into())
}

/// `None` where the value would be too long.
fn overwritten(old: &[u8], at: usize, part: &[u8]) -> Option<Vec<u8>> {
    let end = Some(at + part.len()).filter(|end| *end <= VALUE_BYTES_MAX)?;
    let before = old.iter().copied().chain(std::iter::repeat(0)).take(at);
    Some(before.chain(part.iter().copied()).chain(old.iter().copied().skip(end)).collect())
}

/// Both places are included, and negative ones count from the end.
fn part(value: &[u8], from: i64, to: i64) -> &[u8] {
    let place = |at: i64| if at < 0 { value.len().saturating_sub(at.unsigned_abs() as usize) } else { at as usize };
    value.get(place(from)..value.len().min(place(to) + 1)).unwrap_or_default()
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(value) = &self.value else { return f.write_str("missing") };
        let above = if self.version.is_current { "" } else { "above " };
        write!(f, "{} (version {above}{}", show::bytes(value), self.version.shown)?;
        match self.expiry {
            Some(Expiry { ttl, asked, .. }) => {
                write!(f, ", TTL {} from {})", show::time(ttl), show::time(asked))
            }
            None => f.write_str(")"),
        }
    }
}
