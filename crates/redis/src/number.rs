//! Parses and formats numbers as Redis does.

/// Maximum number of decimal places that Redis prints.
const DECIMALS: usize = 17;
/// Fixed-point scale for numbers with [`DECIMALS`] decimal places.
const UNITS: i128 = 10_i128.pow(DECIMALS as u32);
/// Maximum number of digits in a fixed-point number.
const DIGITS_MAX: usize = 38;

/// Parses a 64-bit integer without spaces, a plus sign or leading zeros.
pub(crate) fn integer(text: &[u8]) -> Option<i64> {
    let digits = text.strip_prefix(b"-").unwrap_or(text);
    let is_canonical = match digits {
        [b'0'] => digits.len() == text.len(),
        [first, ..] => first.is_ascii_digit() && *first != b'0',
        [] => false,
    };
    if !is_canonical {
        return None;
    }
    str::from_utf8(text).ok()?.parse().ok()
}

/// Adds two decimal numbers, and returns the sum as text.
///
/// # Errors
/// The first invalid operand's position, or `None` if the sum is infinite.
pub(crate) fn add_floats(one: &[u8], other: &[u8]) -> Result<String, Option<usize>> {
    let floats = (float(one).ok_or(Some(0))?, float(other).ok_or(Some(1))?);
    // Decimal addition is exact: 0.1 + 0.2 is 0.3.
    let exact = units(one).zip(units(other)).and_then(|(one, other)| one.checked_add(other));
    if let Some(sum) = exact {
        return Ok(format_units(sum));
    }
    let sum = floats.0 + floats.1;
    if sum.is_finite() { Ok(sum.to_string()) } else { Err(None) }
}

/// Parses a floating-point number. Redis accepts infinity, but no spaces and no numbers out of range.
pub(crate) fn float(text: &[u8]) -> Option<f64> {
    let number = rounded_float(text)?;
    let has_digit = |digits: &[u8]| digits.iter().any(|byte| (b'1'..=b'9').contains(byte));
    let is_out_of_range = if number.is_infinite() {
        has_digit(text)
    } else {
        number == 0.0 && text.split(|byte| byte.eq_ignore_ascii_case(&b'e')).next().is_some_and(has_digit)
    };
    (!is_out_of_range).then_some(number)
}

/// Parses a floating-point number. Out-of-range values become infinity or 0.
pub(crate) fn rounded_float(text: &[u8]) -> Option<f64> {
    let number: f64 = str::from_utf8(text).ok()?.parse().ok()?;
    (!number.is_nan()).then_some(number)
}

/// Parses a number such as `-12.5` or `3e2` as fixed-point, rounding extra decimal places. Returns `None` if it has
/// more than 21 digits before the point.
fn units(text: &[u8]) -> Option<i128> {
    let text = str::from_utf8(text).ok()?.to_ascii_lowercase();
    let (number, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    let exponent: i32 = exponent.parse().ok()?;
    let (whole, decimals) = number.split_once('.').unwrap_or((number, ""));
    let is_negative = whole.starts_with('-');
    let whole = whole.trim_start_matches(['-', '+', '0']);
    let len = whole.len() as i64 + i64::from(exponent) + DECIMALS as i64;
    let Ok(len) = usize::try_from(len) else { return Some(0) };
    if len > DIGITS_MAX {
        return None;
    }
    let digits = format!("{:0<len$}", [whole, decimals].concat());
    let (digits, rest) = digits.split_at(len);
    let units = format!("0{digits}").parse::<i128>().ok()? + i128::from(rest > "5");
    Some(if is_negative { -units } else { units })
}

fn format_units(units: i128) -> String {
    let sign = if units < 0 { "-" } else { "" };
    let whole = units.unsigned_abs() / UNITS.unsigned_abs();
    let decimals = units.unsigned_abs() % UNITS.unsigned_abs();
    trimmed(format!("{sign}{whole}.{decimals:0DECIMALS$}"))
}

/// Formats a number with at most this many significant digits, like C's `%g`.
pub(crate) fn general(number: f64, digits: i32) -> String {
    if !number.is_finite() {
        return number.to_string().to_ascii_lowercase();
    }
    let precision = (digits - 1).unsigned_abs() as usize;
    let rounded = format!("{number:.precision$e}");
    let (mantissa, exponent) = rounded.split_once('e').unwrap_or((&rounded, "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);
    if (-4..digits).contains(&exponent) {
        let decimals = (digits - 1 - exponent).unsigned_abs() as usize;
        return trimmed(format!("{number:.decimals$}"));
    }
    let sign = if exponent < 0 { '-' } else { '+' };
    format!("{}e{sign}{:02}", trimmed(mantissa.to_owned()), exponent.unsigned_abs())
}

/// Trims trailing zeros after the decimal point.
fn trimmed(text: String) -> String {
    if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.').to_owned() } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_integers_are_accepted() {
        for number in [0, 1, -1, 10, i64::MAX, i64::MIN] {
            assert_eq!(integer(number.to_string().as_bytes()), Some(number));
        }
        for text in ["", "-", "+1", "01", "-0", "-01", " 1", "1 ", "1.0", "0x1", "9223372036854775808"] {
            assert_eq!(integer(text.as_bytes()), None, "{text:?}");
        }
    }

    #[test]
    fn sums_are_exact_and_have_no_superfluous_digits() {
        let sum = |one: &str, other: &str| add_floats(one.as_bytes(), other.as_bytes());
        for (one, other, expected) in [
            ("0.1", "0.2", "0.3"),
            ("10.5", "0.1", "10.6"),
            ("5.6", "-5.6", "0"),
            ("-0.5", "0.25", "-0.25"),
            ("3.0e3", "200", "3200"),
            ("100", "1e2", "200"),
            (".5", "1.", "1.5"),
            ("1e10", "1e-1", "10000000000.1"),
            ("-2.5E-3", "+1", "0.9975"),
            ("0.12345678901234567", "0.1", "0.22345678901234567"),
            ("3.141592653589793238", "0", "3.14159265358979324"),
            ("1", "4e-18", "1"),
            ("1", "1e-300", "1"),
            ("0", "-1e-18", "0"),
            ("12345678901234567890", "1", "12345678901234567891"),
            ("99999999999999999999", "1", "100000000000000000000"),
            ("1e25", "1", "10000000000000000000000000"),
        ] {
            assert_eq!(sum(one, other).as_deref(), Ok(expected), "{one} + {other}");
        }
        assert_eq!(sum("x", "1"), Err(Some(0)));
        assert_eq!(sum("1", " 1"), Err(Some(1)));
        assert_eq!(sum("1", "nan"), Err(Some(1)));
        assert_eq!(sum("1", "inf"), Err(None));
        assert_eq!(sum("1e308", "1e308"), Err(None));
    }

    #[test]
    fn numbers_have_the_general_format_of_c() {
        for (number, short, long) in [
            (3.0, "3", "3"),
            (-0.5, "-0.5", "-0.5"),
            (1.0 / 3.0, "0.33333333333333", "0.33333333333333331"),
            (99_999_999_999_999.0, "99999999999999", "99999999999999"),
            (1e14, "1e+14", "100000000000000"),
            (123_456_789_012_345.0, "1.2345678901234e+14", "123456789012345"),
            (0.0001, "0.0001", "0.0001"),
            (0.00001, "1e-05", "1.0000000000000001e-05"),
            (1e100, "1e+100", "1e+100"),
            (f64::NEG_INFINITY, "-inf", "-inf"),
        ] {
            assert_eq!([general(number, 14), general(number, 17)], [short, long]);
        }
    }

    #[test]
    fn floats_out_of_range_are_invalid() {
        for text in ["1e400", "-1e400", "1e-400", "0.5e-400"] {
            assert_eq!(float(text.as_bytes()), None, "{text}");
            assert!(rounded_float(text.as_bytes()).is_some(), "{text}");
        }
        for (text, expected) in [("0e5", 0.0), ("-0.0", 0.0), ("inf", f64::INFINITY), ("-Infinity", -f64::INFINITY)] {
            assert_eq!(float(text.as_bytes()), Some(expected), "{text}");
        }
    }
}
