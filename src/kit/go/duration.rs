//! Durations in Go's format: `300ms`, `1h30m`, `-1.5s`. Used in flags and logs.

use std::{fmt, str::FromStr, time::Duration};

use super::syntax::split_sign;

/// A duration in nanoseconds. Flags accept negative durations, which are rejected later where necessary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GoDuration(i64);

const MICROSECOND: i64 = 1_000;
const MILLISECOND: i64 = 1_000 * MICROSECOND;
const SECOND: i64 = 1_000 * MILLISECOND;
const MINUTE: i64 = 60 * SECOND;
const HOUR: i64 = 60 * MINUTE;

impl GoDuration {
    pub const ZERO: GoDuration = GoDuration(0);

    pub const fn from_nanos(nanos: i64) -> Self {
        GoDuration(nanos)
    }

    pub const fn from_secs(secs: i64) -> Self {
        GoDuration(secs * SECOND)
    }

    pub const fn nanos(self) -> i64 {
        self.0
    }

    /// Converts to the type of the standard library. Negative durations become zero.
    pub fn to_std(self) -> Duration {
        Duration::from_nanos(u64::try_from(self.0).unwrap_or(0))
    }

    /// Returns the duration, or `None` if it is zero or negative. Such a value disables the setting.
    pub fn if_positive(self) -> Option<Duration> {
        (self.0 > 0).then(|| self.to_std())
    }

    /// Returns the duration, or `default` if it is zero or negative.
    pub fn positive_or(self, default: Duration) -> Duration {
        if self.0 <= 0 { default } else { self.to_std() }
    }
}

impl fmt::Display for GoDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sign = if self.0 < 0 { "-" } else { "" };
        let total = self.0.unsigned_abs();
        // Below one second, Go uses the largest unit in which the value is at least 1, for example `1.5ms`.
        let text = match total {
            0 => return f.write_str("0s"),
            1..1_000 => format!("{total}ns"),
            1_000..1_000_000 => format!("{}µs", format_decimal(total, 3)),
            1_000_000..1_000_000_000 => format!("{}ms", format_decimal(total, 6)),
            _ => {
                let (hours, rest) = (total / HOUR as u64, total % HOUR as u64);
                let (minutes, rest) = (rest / MINUTE as u64, rest % MINUTE as u64);
                let seconds = format_decimal(rest, 9);
                match (hours, minutes) {
                    (0, 0) => format!("{seconds}s"),
                    (0, _) => format!("{minutes}m{seconds}s"),
                    _ => format!("{hours}h{minutes}m{seconds}s"),
                }
            }
        };
        write!(f, "{sign}{text}")
    }
}

/// Formats `value / 10^places` without trailing zeros.
fn format_decimal(value: u64, places: u32) -> String {
    let unit = 10u64.pow(places);
    let (integer, fraction) = (value / unit, value % unit);
    if fraction == 0 {
        return integer.to_string();
    }
    let digits = format!("{fraction:0width$}", width = places as usize);
    format!("{integer}.{}", digits.trim_end_matches('0'))
}

impl FromStr for GoDuration {
    /// The error message of Go's `time.ParseDuration`.
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || format!("time: invalid duration {text:?}");
        let (sign, unsigned) = split_sign(text);
        if unsigned == "0" {
            return Ok(GoDuration::ZERO);
        }
        if unsigned.is_empty() {
            return Err(invalid());
        }
        // The total has 128 bits, so that it cannot overflow before the check against the maximum.
        let mut total: u128 = 0;
        let mut rest = unsigned;
        while !rest.is_empty() {
            let (integer, tail) = split_digits(rest);
            let (fraction, tail) = match tail.strip_prefix('.') {
                Some(tail) => split_digits(tail),
                None => ("", tail),
            };
            if integer.is_empty() && fraction.is_empty() {
                return Err(invalid());
            }
            let unit_end = tail.find(|c: char| c == '.' || c.is_ascii_digit()).unwrap_or(tail.len());
            let (unit, tail) = tail.split_at(unit_end);
            if unit.is_empty() {
                return Err(format!("time: missing unit in duration {text:?}"));
            }
            let scale =
                unit_nanos(unit).ok_or_else(|| format!("time: unknown unit {unit:?} in duration {text:?}"))? as u128;
            let integer: u64 = if integer.is_empty() { 0 } else { integer.parse().map_err(|_| invalid())? };
            total += u128::from(integer) * scale + fraction_nanos(fraction, scale);
            if total > i64::MAX as u128 + 1 {
                return Err(invalid());
            }
            rest = tail;
        }
        i64::try_from(sign * total as i128).map(GoDuration).map_err(|_| invalid())
    }
}

/// Splits `text` after its leading digits.
fn split_digits(text: &str) -> (&str, &str) {
    text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()))
}

/// Converts the digits after the decimal point to nanoseconds. `scale` is the unit in nanoseconds. Uses only the first
/// 18 digits, because the others are worth less than a nanosecond even if the unit is an hour.
fn fraction_nanos(fraction: &str, scale: u128) -> u128 {
    let digits = &fraction[..fraction.len().min(18)];
    digits.parse::<u128>().unwrap_or(0) * scale / 10u128.pow(digits.len() as u32)
}

fn unit_nanos(unit: &str) -> Option<i64> {
    Some(match unit {
        "ns" => 1,
        "us" | "µs" | "μs" => MICROSECOND,
        "ms" => MILLISECOND,
        "s" => SECOND,
        "m" => MINUTE,
        "h" => HOUR,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed_and_formatted_like_in_go() {
        let cases: &[(&str, i64, &str)] = &[
            ("0", 0, "0s"),
            ("-0", 0, "0s"),
            ("0s", 0, "0s"),
            ("1ns", 1, "1ns"),
            ("1100ns", 1_100, "1.1µs"),
            ("1us", 1_000, "1µs"),
            ("1µs", 1_000, "1µs"),
            ("1μs", 1_000, "1µs"),
            ("300ms", 300 * MILLISECOND, "300ms"),
            ("2200us", 2_200 * MICROSECOND, "2.2ms"),
            ("1h30m", 90 * MINUTE, "1h30m0s"),
            ("2h", 2 * HOUR, "2h0m0s"),
            ("90s", 90 * SECOND, "1m30s"),
            ("1.5h", 90 * MINUTE, "1h30m0s"),
            (".5s", 500 * MILLISECOND, "500ms"),
            ("5.s", 5 * SECOND, "5s"),
            ("+3m", 3 * MINUTE, "3m0s"),
            ("-1.5s", -1_500 * MILLISECOND, "-1.5s"),
            ("1m1s1ms", MINUTE + SECOND + MILLISECOND, "1m1.001s"),
            ("1s1s", 2 * SECOND, "2s"),
            ("1.5s2ms3us4ns", 1_502_003_004, "1.502003004s"),
            ("0.3333333333333333333h", 20 * MINUTE - 1, "19m59.999999999s"),
            ("9223372036854775807ns", i64::MAX, "2562047h47m16.854775807s"),
            ("-9223372036854775808ns", i64::MIN, "-2562047h47m16.854775808s"),
        ];
        for (text, nanos, formatted) in cases {
            let duration: GoDuration = text.parse().unwrap_or_else(|e| panic!("{text}: {e}"));
            assert_eq!(duration.nanos(), *nanos, "{text}");
            assert_eq!(duration.to_string(), *formatted, "{text}");
            assert_eq!(formatted.parse::<GoDuration>(), Ok(duration), "{formatted} does not parse");
        }
    }

    #[test]
    fn invalid_durations_are_rejected_with_the_error_texts_of_go() {
        let cases = [
            ("", r#"time: invalid duration """#),
            ("-", r#"time: invalid duration "-""#),
            ("x", r#"time: invalid duration "x""#),
            (".s", r#"time: invalid duration ".s""#),
            ("--1s", r#"time: invalid duration "--1s""#),
            ("1h.", r#"time: invalid duration "1h.""#),
            ("5", r#"time: missing unit in duration "5""#),
            ("-1", r#"time: missing unit in duration "-1""#),
            ("1.5", r#"time: missing unit in duration "1.5""#),
            ("1x", r#"time: unknown unit "x" in duration "1x""#),
            ("1d", r#"time: unknown unit "d" in duration "1d""#),
            ("1 s", r#"time: unknown unit " s" in duration "1 s""#),
            ("9223372036854775808ns", r#"time: invalid duration "9223372036854775808ns""#),
            ("99999999999999999999h", r#"time: invalid duration "99999999999999999999h""#),
        ];
        for (text, error) in cases {
            assert_eq!(text.parse::<GoDuration>().unwrap_err().to_string(), error);
        }
    }
}
