//! The arithmetic of `INCRBYFLOAT`. Numbers are added exactly and rounded to 17 decimal places, so that 0.1 + 0.2 is
//! 0.3.

use bigdecimal::{BigDecimal, RoundingMode, Zero};

/// The number of decimal places to which a sum is rounded.
const DECIMAL_PLACES: i64 = 17;
/// The limit on the length of a number's text in bytes, as in Redis.
const NUMBER_TEXT_BYTES_MAX: usize = 5 << 10;
/// The largest decimal exponent of a number, positive or negative. This roughly matches Redis.
const EXPONENT_MAX: i128 = 4932;

/// The reason why two decimal numbers cannot be added.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum DecimalError {
    #[error("value is not a valid float")]
    NotFloat,
    #[error("increment would produce NaN or Infinity")]
    NotFinite,
}

/// Adds two decimal numbers given as text. Fails if an operand is not a number, or if the sum would not be finite.
pub(super) fn add(left: &[u8], right: &[u8]) -> Result<String, DecimalError> {
    let (Some(left), Some(right)) = (parse_decimal(left)?, parse_decimal(right)?) else {
        return Err(DecimalError::NotFinite);
    };
    let sum = (left + right).with_scale_round(DECIMAL_PLACES, RoundingMode::HalfEven);
    if order_of_magnitude(&sum) > EXPONENT_MAX {
        return Err(DecimalError::NotFinite);
    }
    let text = sum.to_plain_string();
    Ok(if sum.is_zero() { "0" } else { text.trim_end_matches('0').trim_end_matches('.') }.to_owned())
}

/// Parses a decimal number. Returns `None` for an infinity.
fn parse_decimal(text: &[u8]) -> Result<Option<BigDecimal>, DecimalError> {
    let text = Some(text).filter(|text| text.len() < NUMBER_TEXT_BYTES_MAX).and_then(|text| str::from_utf8(text).ok());
    // Validate with Rust's `f64` parser, whose syntax is closer to that of Redis than `BigDecimal`'s is.
    let text =
        text.filter(|text| text.parse::<f64>().is_ok_and(|number| !number.is_nan())).ok_or(DecimalError::NotFloat)?;
    if text.contains(['i', 'I']) {
        return Ok(None);
    }
    match text.parse::<BigDecimal>() {
        // Accept zero with any exponent, however large.
        Ok(number) if number.is_zero() => Ok(Some(BigDecimal::zero())),
        Ok(number) if order_of_magnitude(&number).abs() <= EXPONENT_MAX => Ok(Some(number)),
        _ => Err(DecimalError::NotFloat),
    }
}

/// Returns the order of magnitude: the number of digits before the decimal point, or the negated number of zeros after
/// it.
fn order_of_magnitude(number: &BigDecimal) -> i128 {
    i128::from(number.digits()) - i128::from(number.fractional_digit_count())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_match_redis() {
        for (left, right, sum) in [
            ("0.1", "0.2", "0.3"),
            ("0.1", "2e-1", "0.3"),
            ("10.50", "0.1", "10.6"),
            ("5.0e3", "2.0e2", "5200"),
            ("3", "-5", "-2"),
            ("-0.5", "0.25", "-0.25"),
            ("0", "0", "0"),
            ("10", "10", "20"),
            ("+.5", "1.", "1.5"),
            ("-.5", "0e999999999999", "-0.5"),
            ("-1e-30", "0", "0"),
            ("1700000000000000001", "1", "1700000000000000002"),
        ] {
            assert_eq!(add(left.as_bytes(), right.as_bytes()).as_deref(), Ok(sum));
        }
        for invalid in ["", "abc", "1 ", "nan", "1_0", "1e5000", "1e-9223372036854775807", &"0".repeat(6000)] {
            assert_eq!(add(invalid.as_bytes(), b"1"), Err(DecimalError::NotFloat), "{invalid}");
        }
        assert_eq!(
            [add(b"inf", b"1"), add(b"9e4931", b"9e4931")],
            [Err(DecimalError::NotFinite), Err(DecimalError::NotFinite)]
        );
    }
}
