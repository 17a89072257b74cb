//! Parses and formats numbers, quoted strings and sizes in the same way as Go programs.

use std::fmt::Write as _;

use actd_kit::go::syntax;

fn syntax_error(function: &str, text: &str) -> String {
    format!("strconv.{function}: parsing {}: invalid syntax", quote(text.as_bytes()))
}

fn out_of_range_error(function: &str, text: &str) -> String {
    format!("strconv.{function}: parsing {}: value out of range", quote(text.as_bytes()))
}

pub fn parse_bool(text: &str) -> Result<bool, String> {
    syntax::parse_bool(text).ok_or_else(|| syntax_error("ParseBool", text))
}

/// Parses a signed integer. If `base` is 0, the number is a Go literal, such as `0x1F`, `017` or `1_000`.
pub fn parse_int(text: &str, base: u32) -> Result<i64, String> {
    let (is_negative, digits) = match text.strip_prefix('-') {
        Some(digits) => (true, digits),
        None => (false, text.strip_prefix('+').unwrap_or(text)),
    };
    let value = parse_digits("ParseInt", digits, base, text)?;
    let value = if is_negative { -i128::from(value) } else { i128::from(value) };
    i64::try_from(value).map_err(|_| out_of_range_error("ParseInt", text))
}

pub fn parse_uint(text: &str, base: u32) -> Result<u64, String> {
    parse_digits("ParseUint", text, base, text)
}

/// Parses a number without sign. `function` (the name of the Go function) and `text` (the original text) are only used
/// in error messages.
fn parse_digits(function: &str, digits: &str, base: u32, text: &str) -> Result<u64, String> {
    let number = match base {
        0 => syntax::number_parts(digits),
        _ => (!digits.is_empty() && digits.chars().all(|c| c.is_digit(base))).then(|| (base, digits.to_owned())),
    };
    let (base, digits) = number.ok_or_else(|| syntax_error(function, text))?;
    u64::from_str_radix(&digits, base).map_err(|_| out_of_range_error(function, text))
}

/// Quotes a string with Go's escapes.
pub fn quote(bytes: &[u8]) -> String {
    let mut quoted = "\"".to_owned();
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '\x07' => quoted += "\\a",
                '\x08' => quoted += "\\b",
                '\x0c' => quoted += "\\f",
                '\n' => quoted += "\\n",
                '\r' => quoted += "\\r",
                '\t' => quoted += "\\t",
                '\x0b' => quoted += "\\v",
                '\\' => quoted += "\\\\",
                '"' => quoted += "\\\"",
                ' '..='~' => quoted.push(c),
                _ if c.is_ascii() => _ = write!(quoted, "\\x{:02x}", u32::from(c)),
                _ if is_printable(c) => quoted.push(c),
                '\u{80}'..='\u{ffff}' => _ = write!(quoted, "\\u{:04x}", u32::from(c)),
                _ => _ = write!(quoted, "\\U{:08x}", u32::from(c)),
            }
        }
        chunk.invalid().iter().for_each(|byte| _ = write!(quoted, "\\x{byte:02x}"));
    }
    quoted + "\""
}

pub(crate) fn is_printable(c: char) -> bool {
    // Rust's debug format escapes characters that are not printable. Put a letter first, because combining characters
    // would otherwise be escaped, too.
    !format!("{:?}", format!("a{c}")).contains('\\')
}

/// Parses a string in double quotes or backquotes at the beginning of `text`. Also returns the rest of `text`.
pub fn unquote(text: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let (&open, mut rest) = text.split_first()?;
    if open == b'`' {
        let end = rest.iter().position(|byte| *byte == b'`')?;
        return Some((rest[..end].to_vec(), &rest[end + 1..]));
    }
    if open != b'"' {
        return None;
    }
    let mut found = Vec::new();
    loop {
        let (&byte, after) = rest.split_first()?;
        rest = after;
        match byte {
            b'"' => return Some((found, rest)),
            b'\\' => {
                let (&escape, after) = rest.split_first()?;
                rest = after;
                let mut number = |digits: usize, radix| {
                    let text = std::str::from_utf8(rest.get(..digits)?).ok()?;
                    rest = &rest[digits..];
                    text.chars().all(|c| c.is_digit(radix)).then(|| u32::from_str_radix(text, radix).ok())?
                };
                match escape {
                    b'a' => found.push(0x07),
                    b'b' => found.push(0x08),
                    b'f' => found.push(0x0c),
                    b'n' => found.push(b'\n'),
                    b'r' => found.push(b'\r'),
                    b't' => found.push(b'\t'),
                    b'v' => found.push(0x0b),
                    b'\\' | b'"' => found.push(escape),
                    b'x' => found.push(u8::try_from(number(2, 16)?).ok()?),
                    b'u' | b'U' => {
                        let c = char::from_u32(number(if escape == b'u' { 4 } else { 8 }, 16)?)?;
                        found.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
                    }
                    b'0'..=b'7' => {
                        let first = u32::from(escape - b'0') * 64;
                        found.push(u8::try_from(first + number(2, 8)?).ok()?);
                    }
                    _ => return None,
                }
            }
            _ => found.push(byte),
        }
    }
}

/// Formats a size with decimal units, such as `20 kB` or `7.3 MB`.
pub fn format_size(bytes: u64) -> String {
    if bytes < 10 {
        return format!("{bytes} B");
    }
    let units = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
    let exponent = (bytes as f64).log(1000.0).floor().max(0.0);
    let value = (bytes as f64 / 1000f64.powf(exponent) * 10.0 + 0.5).floor() / 10.0;
    let unit = units[exponent as usize];
    if value < 10.0 { format!("{value:.1} {unit}") } else { format!("{value:.0} {unit}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_are_quoted_and_unquoted_as_in_go() {
        for (bytes, quoted) in [
            (&b"foo \"x\" \\ \n\t\x07\x01\x7f"[..], r#""foo \"x\" \\ \n\t\a\x01\x7f""#),
            (b"\xff\xc3\xa4", r#""\xffä""#),
            ("\u{200b}".as_bytes(), r#""\u200b""#),
        ] {
            assert_eq!(quote(bytes), quoted);
            assert_eq!(unquote(quoted.as_bytes()), Some((bytes.to_vec(), &b""[..])));
        }
        assert_eq!(unquote(br#""\u00e4\101\x41" rest"#), Some(("äAA".into(), &b" rest"[..])));
        assert_eq!(unquote(b"`a\\n`x"), Some((b"a\\n".to_vec(), &b"x"[..])));
        for invalid in [&b"\"a"[..], b"a", b"\"\\q\"", b"\"\\x1\"", b""] {
            assert_eq!(unquote(invalid), None);
        }
    }

    #[test]
    fn numbers_are_parsed_as_in_go() {
        assert_eq!((parse_int("-7f", 16), parse_int("0x10", 0)), (Ok(-127), Ok(16)));
        assert_eq!((parse_int("-017", 0), parse_uint("1_000", 0)), (Ok(-15), Ok(1000)));
        assert_eq!((parse_int("017", 10), parse_uint("017", 16)), (Ok(17), Ok(23)));
        assert_eq!(parse_uint("08", 0).unwrap_err(), "strconv.ParseUint: parsing \"08\": invalid syntax");
        assert_eq!(parse_uint("1_000", 10).unwrap_err(), "strconv.ParseUint: parsing \"1_000\": invalid syntax");
        assert_eq!(parse_int("zz", 16).unwrap_err(), "strconv.ParseInt: parsing \"zz\": invalid syntax");
        let text = "strconv.ParseUint: parsing \"99999999999999999999\": value out of range";
        assert_eq!(parse_uint("99999999999999999999", 10).unwrap_err(), text);
    }

    #[test]
    fn sizes_are_rounded_as_in_etcdctl() {
        let sizes = [(7, "7 B"), (20_480, "20 kB"), (7_340_032, "7.3 MB"), (2_147_483_648, "2.1 GB"), (999, "999 B")];
        for (bytes, text) in sizes {
            assert_eq!(format_size(bytes), text);
        }
    }
}
