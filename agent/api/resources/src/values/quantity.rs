//! Parses, formats and adds quantities of resources, such as `100m`, `1.5Gi` and `1e3`.
//!
//! Rounding and the canonical form have to match upstream's. `k8s_openapi` only keeps the text of a quantity.

use std::cmp::Ordering;
use std::fmt;
use std::ops::{Add, Sub};
use std::str::FromStr;

use serde_json::Value;

/// All calculations use billionths, the finest unit that upstream stores.
const NANOS_PER_UNIT: i128 = 1_000_000_000;
/// The largest quantity, as upstream caps it.
const MAX_NANOS: i128 = i64::MAX as i128 * NANOS_PER_UNIT;

/// The text is not a valid quantity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'")]
pub struct ParseQuantityError;

/// How a quantity is written. These are upstream's formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum QuantityFormat {
    DecimalSi,
    BinarySi,
    DecimalExponent,
}

/// An exact quantity with the format in which it was written. Comparisons ignore the format.
#[derive(Clone, Copy, Debug)]
pub struct ResourceQuantity {
    nanos: i128,
    format: QuantityFormat,
}

impl ResourceQuantity {
    /// Parses a JSON string or number. Returns `None` for other values and for invalid quantities.
    pub fn from_json(value: &Value) -> Option<Self> {
        match value {
            Value::String(text) => Self::parse(text).ok(),
            Value::Number(number) => Self::parse(&number.to_string()).ok(),
            _ => None,
        }
    }

    pub fn parse(text: &str) -> Result<Self, ParseQuantityError> {
        let (is_negative, body) = match text.as_bytes().first() {
            Some(b'-') => (true, &text[1..]),
            Some(b'+') => (false, &text[1..]),
            _ => (false, text),
        };
        let end = body.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(body.len());
        let (number, suffix) = body.split_at(end);
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        if (whole.is_empty() && fraction.is_empty()) || fraction.contains('.') || text.len() > 256 {
            return Err(ParseQuantityError);
        }
        let (base, exponent, format) = parse_suffix(suffix)?;
        let nanos = scale_to_nanos(whole, fraction, base, exponent);
        let nanos = nanos.min(MAX_NANOS);
        Ok(Self { nanos: if is_negative { -nanos } else { nanos }, format })
    }

    /// Returns a quantity of whole units.
    pub fn from_value(value: i64) -> Self {
        Self { nanos: i128::from(value) * NANOS_PER_UNIT, format: QuantityFormat::DecimalSi }
    }

    /// Returns a quantity of bytes, which is written with binary suffixes, such as `64Mi`.
    pub fn from_bytes(bytes: i64) -> Self {
        Self { format: QuantityFormat::BinarySi, ..Self::from_value(bytes) }
    }

    /// Returns a quantity of thousandths.
    pub fn from_milli(milli: i64) -> Self {
        Self { nanos: i128::from(milli) * (NANOS_PER_UNIT / 1000), format: QuantityFormat::DecimalSi }
    }

    /// Returns the number of whole units, rounded away from zero.
    pub fn value(&self) -> i64 {
        saturate_to_i64(divide_away_from_zero(self.nanos, NANOS_PER_UNIT))
    }

    /// Returns the number of thousandths, rounded away from zero.
    pub fn milli_value(&self) -> i64 {
        saturate_to_i64(divide_away_from_zero(self.nanos, NANOS_PER_UNIT / 1000))
    }

    /// Returns the nearest floating-point number.
    pub fn to_f64(&self) -> f64 {
        self.nanos as f64 / NANOS_PER_UNIT as f64
    }

    pub fn is_zero(&self) -> bool {
        self.nanos == 0
    }

    pub fn is_negative(&self) -> bool {
        self.nanos < 0
    }
}

/// The sum has the format of the first quantity, or of the second if the first is zero. It is capped at the
/// largest quantity.
impl Add for ResourceQuantity {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        let format = if self.nanos == 0 { other.format } else { self.format };
        Self { nanos: (self.nanos + other.nanos).clamp(-MAX_NANOS, MAX_NANOS), format }
    }
}

/// The difference has the format of the first quantity, or of the second if the first is zero. It is capped
/// at the largest quantity.
impl Sub for ResourceQuantity {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        self + Self { nanos: -other.nanos, format: other.format }
    }
}

impl PartialEq for ResourceQuantity {
    fn eq(&self, other: &Self) -> bool {
        self.nanos == other.nanos
    }
}

impl Eq for ResourceQuantity {}

impl PartialOrd for ResourceQuantity {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ResourceQuantity {
    fn cmp(&self, other: &Self) -> Ordering {
        self.nanos.cmp(&other.nanos)
    }
}

impl FromStr for ResourceQuantity {
    type Err = ParseQuantityError;

    fn from_str(text: &str) -> Result<Self, ParseQuantityError> {
        Self::parse(text)
    }
}

impl fmt::Display for ResourceQuantity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_small = self.nanos.abs() < 1024 * NANOS_PER_UNIT;
        match self.format {
            QuantityFormat::BinarySi if !is_small => {
                let (mantissa, power) =
                    extract_powers(divide_away_from_zero(self.nanos, NANOS_PER_UNIT), 1024, 6);
                write!(f, "{mantissa}{}", ["", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"][power])
            }
            QuantityFormat::DecimalExponent => {
                let (mantissa, power) = extract_powers(self.nanos, 1000, 9);
                match power as i64 * 3 - 9 {
                    _ if mantissa == 0 => write!(f, "0"),
                    0 => write!(f, "{mantissa}"),
                    exponent => write!(f, "{mantissa}e{exponent}"),
                }
            }
            _ => {
                let (mantissa, power) = extract_powers(self.nanos, 1000, 9);
                let suffix = ["n", "u", "m", "", "k", "M", "G", "T", "P", "E"][power];
                write!(f, "{mantissa}{}", if mantissa == 0 { "" } else { suffix })
            }
        }
    }
}

/// Divides by `base` as long as no remainder is left, at most `limit` times. Returns the result and the
/// number of divisions.
fn extract_powers(mut mantissa: i128, base: i128, limit: usize) -> (i128, usize) {
    let mut power = 0;
    while power < limit && mantissa != 0 && mantissa % base == 0 {
        mantissa /= base;
        power += 1;
    }
    (mantissa, power)
}

fn divide_away_from_zero(nanos: i128, unit: i128) -> i128 {
    let whole = nanos / unit;
    if nanos % unit == 0 { whole } else { whole + nanos.signum() }
}

fn saturate_to_i64(value: i128) -> i64 {
    i64::try_from(value).unwrap_or(if value < 0 { i64::MIN } else { i64::MAX })
}

/// Returns the base, exponent and format that a suffix such as `Ki`, `m` or `e3` means.
fn parse_suffix(suffix: &str) -> Result<(i128, i32, QuantityFormat), ParseQuantityError> {
    let decimal = |exponent| Ok((10, exponent, QuantityFormat::DecimalSi));
    let binary = |exponent| Ok((1024, exponent, QuantityFormat::BinarySi));
    match suffix {
        "n" => decimal(-9),
        "u" => decimal(-6),
        "m" => decimal(-3),
        "" => decimal(0),
        "k" => decimal(3),
        "M" => decimal(6),
        "G" => decimal(9),
        "T" => decimal(12),
        "P" => decimal(15),
        "E" => decimal(18),
        "Ki" => binary(1),
        "Mi" => binary(2),
        "Gi" => binary(3),
        "Ti" => binary(4),
        "Pi" => binary(5),
        "Ei" => binary(6),
        _ => {
            let digits = suffix.strip_prefix(['e', 'E']).ok_or(ParseQuantityError)?;
            let exponent: i32 = digits.parse().map_err(|_| ParseQuantityError)?;
            Ok((10, exponent.clamp(-300, 300), QuantityFormat::DecimalExponent))
        }
    }
}

/// Returns `whole.fraction * base^exponent` in billionths, rounded up and capped at [`MAX_NANOS`].
fn scale_to_nanos(whole: &str, fraction: &str, base: i128, exponent: i32) -> i128 {
    if base != 10 {
        let unit = base.pow(exponent.unsigned_abs());
        let (whole, _) = shift_decimal_point(whole, "", 0);
        let fraction_nanos = multiply_fraction(fraction, unit.saturating_mul(NANOS_PER_UNIT));
        return whole
            .saturating_mul(unit)
            .saturating_mul(NANOS_PER_UNIT)
            .saturating_add(fraction_nanos)
            .min(MAX_NANOS);
    }
    let (value, is_inexact) = shift_decimal_point(whole, fraction, exponent + 9);
    value.saturating_add(i128::from(is_inexact)).min(MAX_NANOS)
}

/// Moves the decimal point right by `shift` digits. Returns the whole number, and whether digits other than
/// zero were cut off.
fn shift_decimal_point(whole: &str, fraction: &str, shift: i32) -> (i128, bool) {
    let digits: Vec<i128> = whole.bytes().chain(fraction.bytes()).map(|b| i128::from(b - b'0')).collect();
    let digit_count = whole.len() as i64 + i64::from(shift);
    let mut value: i128 = 0;
    for i in 0..digit_count.max(0) as usize {
        value = value.saturating_mul(10).saturating_add(digits.get(i).copied().unwrap_or(0)).min(MAX_NANOS);
    }
    let is_inexact = digits.iter().skip(digit_count.max(0) as usize).any(|d| *d != 0);
    (value, is_inexact)
}

/// Returns `0.fraction * unit`, rounded up.
fn multiply_fraction(fraction: &str, unit: i128) -> i128 {
    // Nine digits times the largest unit (Ei in nanos, about 1.2e27) stay below the 1.7e38 that i128 holds.
    let leading_digits = &fraction[..fraction.len().min(9)];
    let mut divisor: i128 = 1;
    let mut value: i128 = 0;
    for digit in leading_digits.bytes() {
        value = value * 10 + i128::from(digit - b'0');
        divisor *= 10;
    }
    let product = value * unit;
    let is_inexact =
        fraction.len() > leading_digits.len() && fraction[leading_digits.len()..].bytes().any(|b| b != b'0');
    product / divisor + i128::from(product % divisor != 0 || is_inexact)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn quantities_have_a_canonical_form() {
        for (text, canonical, milli) in [
            ("100m", "100m", 100),
            ("0.5", "500m", 500),
            ("1", "1", 1000),
            ("1000m", "1", 1000),
            ("1.5Gi", "1536Mi", 1_610_612_736_000),
            ("128974848", "128974848", 128_974_848_000),
            ("1e3", "1e3", 1_000_000),
            ("1E3", "1e3", 1_000_000),
            ("1500k", "1500k", 1_500_000_000),
            ("2000000", "2M", 2_000_000_000),
            ("1024", "1024", 1_024_000),
            ("1024Ki", "1Mi", 1_048_576_000),
            ("0.5Ki", "512", 512_000),
            ("0", "0", 0),
            ("-250m", "-250m", -250),
            (".5", "500m", 500),
            ("1n", "1n", 1),
            ("0.1n", "1n", 1),
            ("5.", "5", 5000),
        ] {
            let quantity = ResourceQuantity::parse(text).expect(text);
            assert_eq!(quantity.to_string(), canonical, "{text}");
            assert_eq!(quantity.milli_value(), milli, "{text}");
        }
    }

    #[test]
    fn invalid_quantities_are_rejected() {
        for text in ["", "m", "1.2.3", "1x", "1ki", "1 Gi", "--1", "1e", "1ee3", "."] {
            assert!(ResourceQuantity::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn huge_quantities_are_capped() {
        assert_eq!(ResourceQuantity::parse("9e99").expect("huge").value(), i64::MAX);
        assert_eq!(ResourceQuantity::parse("99999999999999999999Ei").expect("huge").value(), i64::MAX);
        assert_eq!(ResourceQuantity::parse(&"9".repeat(200)).expect("huge").value(), i64::MAX);
    }

    #[test]
    fn quantities_are_added_and_compared() {
        let sum = ResourceQuantity::parse("100m").expect("a") + ResourceQuantity::parse("1.9").expect("b");
        assert_eq!(sum.to_string(), "2");
        assert!(ResourceQuantity::parse("1Gi").expect("a") > ResourceQuantity::parse("1G").expect("b"));
        assert_eq!(ResourceQuantity::parse("1Ki").expect("a"), ResourceQuantity::parse("1024").expect("b"));
        let zero = ResourceQuantity::from_value(0);
        assert_eq!((zero + ResourceQuantity::parse("2Ki").expect("b")).to_string(), "2Ki");
    }

    proptest! {
        #[test]
        fn canonical_form_is_stable(text in "[-+]?[0-9.]{0,40}[eEinumkKMGTPi]{0,3}[-+]?[0-9]{0,12}") {
            if let Ok(quantity) = ResourceQuantity::parse(&text) {
                let reparsed_quantity = ResourceQuantity::parse(&quantity.to_string()).expect("canonical form");
                prop_assert_eq!(reparsed_quantity.to_string(), quantity.to_string());
            }
        }

        #[test]
        fn sums_and_differences_are_exact(a in -1_000_000i64..1_000_000, b in -1_000_000i64..1_000_000) {
            let sum = ResourceQuantity::from_milli(a) + ResourceQuantity::from_milli(b);
            prop_assert_eq!(sum.milli_value(), a + b);
            prop_assert_eq!(sum - ResourceQuantity::from_milli(b), ResourceQuantity::from_milli(a));
            let cmp = ResourceQuantity::from_milli(a).cmp(&ResourceQuantity::from_milli(b));
            prop_assert_eq!(cmp, a.cmp(&b));
        }
    }
}
