//! Numbers of `INCRBYFLOAT`. Up to 17 decimals they are added exactly, so that 0.1 and 0.2 are 0.3.

/// Decimals that are kept.
const DECIMALS: u32 = 17;
const ONE: i128 = 10_i128.pow(DECIMALS);
/// Bytes of a number at most, as in Redis.
const BYTES_MAX: usize = 5 << 10;

/// The sum as text. The error says which text is no number, or that there is no such sum.
pub(super) fn add(left: &[u8], right: &[u8]) -> Result<String, &'static str> {
    if left.len().max(right.len()) > BYTES_MAX {
        return Err("value is not a valid float");
    }
    if let (Some(left), Some(right)) = (exact(left), exact(right)) {
        return Ok(text(left + right));
    }
    let number = |text: &[u8]| str::from_utf8(text).ok()?.parse::<f64>().ok().filter(|number| !number.is_nan());
    let (Some(left), Some(right)) = (number(left), number(right)) else { return Err("value is not a valid float") };
    let sum = left + right;
    if sum.is_finite() { Ok(sum.to_string()) } else { Err("increment would produce NaN or Infinity") }
}

/// The number times [`ONE`], if it is written with digits and a point, and has not too many of them.
fn exact(text: &[u8]) -> Option<i128> {
    let text = str::from_utf8(text).ok()?;
    let (is_negative, digits) = text.strip_prefix('-').map_or((false, text), |digits| (true, digits));
    let (whole, decimals) = digits.split_once('.').unwrap_or((digits, ""));
    let are_digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    let fits = (1..=18).contains(&whole.len()) && decimals.len() <= DECIMALS as usize;
    if !fits || !are_digits(whole) || !are_digits(decimals) {
        return None;
    }
    let decimals = format!("{decimals:0<width$}", width = DECIMALS as usize);
    let number = whole.parse::<i128>().ok()? * ONE + decimals.parse::<i128>().ok()?;
    Some(if is_negative { -number } else { number })
}

fn text(number: i128) -> String {
    let (sign, number) = (if number < 0 { "-" } else { "" }, number.unsigned_abs());
    let one = ONE.unsigned_abs();
    let text = format!("{sign}{}.{:0width$}", number / one, number % one, width = DECIMALS as usize);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::add;

    #[test]
    fn sums_are_those_of_redis() {
        for (left, right, sum) in [
            ("0.1", "0.2", "0.3"),
            ("10.50", "0.1", "10.6"),
            ("5.0e3", "2.0e2", "5200"),
            ("3", "-5", "-2"),
            ("-0.5", "0.25", "-0.25"),
            ("0", "0", "0"),
            ("10", "10", "20"),
        ] {
            assert_eq!(add(left.as_bytes(), right.as_bytes()).as_deref(), Ok(sum));
        }
        for wrong in ["", "abc", "1 ", "nan", &"0".repeat(6000)] {
            assert!(add(wrong.as_bytes(), b"1").is_err(), "{wrong}");
        }
        assert_eq!(add(b"inf", b"1"), Err("increment would produce NaN or Infinity"));
    }
}
