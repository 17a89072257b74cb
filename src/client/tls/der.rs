//! Parses certificates and revocation lists in the binary format DER. `rustls-webpki` cannot be used for this: it does
//! not return all names in a certificate, and it rejects revocation lists that etcd accepts. `x509-cert` rejects such
//! lists, too, and `x509-parser` would add 13 crates to the build.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

// Tags of DER elements.
const BOOLEAN: u8 = 0x01;
const INTEGER: u8 = 0x02;
const BIT_STRING: u8 = 0x03;
const OCTET_STRING: u8 = 0x04;
const OBJECT_IDENTIFIER: u8 = 0x06;
const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;
const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;
const VERSION: u8 = 0xa0;
const EXTENSIONS: u8 = 0xa3;
const DNS_NAME: u8 = 0x82;
const IP_ADDRESS: u8 = 0x87;

// Object identifiers of the common name and of certificate extensions.
const COMMON_NAME: &[u8] = &[0x55, 4, 3];
const KEY_USAGE: &[u8] = &[0x55, 0x1d, 15];
const SUBJECT_ALT_NAME: &[u8] = &[0x55, 0x1d, 17];
const BASIC_CONSTRAINTS: &[u8] = &[0x55, 0x1d, 19];
const EXTENDED_KEY_USAGE: &[u8] = &[0x55, 0x1d, 37];

/// Purposes of a certificate: values of the extension "extended key usage".
pub const SERVER_AUTH: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 3, 1];
pub const CLIENT_AUTH: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 3, 2];
const ANY_PURPOSE: &[u8] = &[0x55, 0x1d, 37, 0];

/// Names in a certificate of a client or a server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// Empty if the certificate has no common name.
    pub common_name: String,
    pub dns_names: Vec<String>,
    pub ip_addresses: Vec<IpAddr>,
}

pub struct Certificate<'a> {
    /// The part that the issuer has signed.
    pub signed_part: &'a [u8],
    /// DER algorithm identifier without its outer tag.
    pub signature_algorithm: &'a [u8],
    pub signature: &'a [u8],
    serial: &'a [u8],
    is_version_1: bool,
    /// `issuer` and `subject` are DER names without their outer tag.
    pub issuer: &'a [u8],
    pub subject: &'a [u8],
    /// Validity period, in seconds since 1970.
    not_before: i64,
    pub not_after: i64,
    pub public_key: &'a [u8],
    extensions: Vec<Extension<'a>>,
}

struct Extension<'a> {
    id: &'a [u8],
    is_critical: bool,
    value: &'a [u8],
}

/// One element of DER data.
#[derive(Clone, Copy)]
struct Element<'a> {
    tag: u8,
    content: &'a [u8],
    /// The complete element: tag, length and content.
    encoded: &'a [u8],
}

/// Removes the first element from `input` and returns it.
fn next_element<'a>(input: &mut &'a [u8]) -> Option<Element<'a>> {
    let begin = *input;
    let (&tag, rest) = begin.split_first()?;
    let (&length, mut rest) = rest.split_first()?;
    let length = match length {
        0..=0x7f => usize::from(length),
        0x81..=0x84 => {
            let (bytes, after) = rest.split_at_checked(usize::from(length & 0x7f))?;
            rest = after;
            bytes.iter().fold(0, |length, byte| length << 8 | usize::from(*byte))
        }
        _ => return None,
    };
    let (content, after) = rest.split_at_checked(length)?;
    *input = after;
    Some(Element { tag, content, encoded: &begin[..begin.len() - after.len()] })
}

/// Removes the first element from `input` and returns its content. Returns `None` if the element does not have this
/// tag.
fn take_element<'a>(input: &mut &'a [u8], tag: u8) -> Option<&'a [u8]> {
    next_element(input).filter(|element| element.tag == tag).map(|element| element.content)
}

/// Like [`take_element`], but leaves `input` unchanged if the first element does not have this tag.
fn optional_element<'a>(input: &mut &'a [u8], tag: u8) -> Option<&'a [u8]> {
    if input.first() == Some(&tag) { take_element(input, tag) } else { None }
}

/// Returns all elements of `input`, or `None` if one of them is invalid.
fn elements(mut input: &[u8]) -> Option<Vec<Element<'_>>> {
    let mut found = Vec::new();
    while !input.is_empty() {
        found.push(next_element(&mut input)?);
    }
    Some(found)
}

impl<'a> Certificate<'a> {
    pub fn parse(mut der: &'a [u8]) -> Option<Self> {
        let mut outer = take_element(&mut der, SEQUENCE).filter(|_| der.is_empty())?;
        let signed = next_element(&mut outer).filter(|element| element.tag == SEQUENCE)?;
        let signature_algorithm = take_element(&mut outer, SEQUENCE)?;
        let (unused_bits, signature) = take_element(&mut outer, BIT_STRING)?.split_first()?;

        let mut fields = signed.content;
        let is_version_1 = optional_element(&mut fields, VERSION).is_none();
        let serial = take_element(&mut fields, INTEGER)?;
        let inner_algorithm = take_element(&mut fields, SEQUENCE)?;
        let issuer = take_element(&mut fields, SEQUENCE)?;
        let mut validity = take_element(&mut fields, SEQUENCE)?;
        let subject = take_element(&mut fields, SEQUENCE)?;
        let public_key = next_element(&mut fields).filter(|element| element.tag == SEQUENCE)?.encoded;
        if *unused_bits != 0 || inner_algorithm != signature_algorithm {
            return None;
        }
        let extensions = elements(fields)?.into_iter().find(|element| element.tag == EXTENSIONS);
        let extensions = match extensions {
            Some(mut tagged) => elements(take_element(&mut tagged.content, SEQUENCE)?)?,
            None => Vec::new(),
        };
        Some(Self {
            signed_part: signed.encoded,
            signature_algorithm,
            signature,
            serial,
            is_version_1,
            issuer,
            subject,
            not_before: parse_time(next_element(&mut validity)?)?,
            not_after: parse_time(next_element(&mut validity)?)?,
            public_key,
            extensions: extensions.into_iter().map(Extension::parse).collect::<Option<_>>()?,
        })
    }

    pub fn is_valid_at(&self, seconds: u64) -> bool {
        i64::try_from(seconds).is_ok_and(|now| (self.not_before..=self.not_after).contains(&now))
    }

    /// Returns whether the certificate may be used for `purpose`. A certificate without a list of purposes may be used
    /// for all purposes.
    pub fn allows_purpose(&self, purpose: &[u8]) -> bool {
        let Some(mut value) = self.extension(EXTENDED_KEY_USAGE) else { return true };
        let purposes = take_element(&mut value, SEQUENCE).and_then(elements).unwrap_or_default();
        purposes.iter().any(|allowed| allowed.content == purpose || allowed.content == ANY_PURPOSE)
    }

    /// Returns whether this is a CA certificate that may sign other certificates.
    pub fn may_sign(&self) -> bool {
        const KEY_CERT_SIGN: u8 = 0x04;
        let is_ca = || {
            let mut value = self.extension(BASIC_CONSTRAINTS)?;
            optional_element(&mut take_element(&mut value, SEQUENCE)?, BOOLEAN).map(|value| value != [0])
        };
        let signs_certificates = |mut usage| {
            // The first byte contains the number of unused bits, the second one contains the flags.
            let bit_string = take_element(&mut usage, BIT_STRING);
            bit_string.and_then(|bytes| bytes.get(1)).is_some_and(|flags| flags & KEY_CERT_SIGN != 0)
        };
        (self.is_version_1 || is_ca() == Some(true)) && self.extension(KEY_USAGE).is_none_or(signs_certificates)
    }

    /// Returns whether the certificate has a critical extension that this module does not know. Such a certificate must
    /// be rejected.
    pub fn has_unknown_critical_extension(&self) -> bool {
        let known = [KEY_USAGE, SUBJECT_ALT_NAME, BASIC_CONSTRAINTS, EXTENDED_KEY_USAGE];
        self.extensions.iter().any(|extension| extension.is_critical && !known.contains(&extension.id))
    }

    /// Returns the names in the certificate, or `None` if one of them is invalid.
    pub fn identity(&self) -> Option<Identity> {
        let mut identity = Identity::default();
        let attributes =
            elements(self.subject)?.into_iter().map(|set| elements(set.content).filter(|_| set.tag == SET));
        for mut attribute in attributes.collect::<Option<Vec<_>>>()?.into_iter().flatten() {
            if take_element(&mut attribute.content, OBJECT_IDENTIFIER)? == COMMON_NAME {
                identity.common_name = parse_text(next_element(&mut attribute.content)?)?;
            }
        }
        let Some(mut names) = self.extension(SUBJECT_ALT_NAME) else { return Some(identity) };
        for name in elements(take_element(&mut names, SEQUENCE)?)? {
            match name.tag {
                DNS_NAME => identity.dns_names.push(String::from_utf8(name.content.to_vec()).ok()?),
                IP_ADDRESS => identity.ip_addresses.push(parse_ip_address(name.content)?),
                _ => {}
            }
        }
        Some(identity)
    }

    fn extension(&self, id: &[u8]) -> Option<&'a [u8]> {
        self.extensions.iter().find(|extension| extension.id == id).map(|extension| extension.value)
    }
}

impl<'a> Extension<'a> {
    fn parse(element: Element<'a>) -> Option<Self> {
        let mut fields = element.content;
        let id = take_element(&mut fields, OBJECT_IDENTIFIER)?;
        let is_critical = optional_element(&mut fields, BOOLEAN).is_some_and(|value| value != [0]);
        Some(Self { id, is_critical, value: take_element(&mut fields, OCTET_STRING)? })
    }
}

fn parse_text(value: Element<'_>) -> Option<String> {
    const BMP_STRING: u8 = 0x1e;
    // UTF8String, NumericString, PrintableString, TeletexString and IA5String.
    const OTHER_STRINGS: [u8; 5] = [0x0c, 0x12, 0x13, 0x14, 0x16];
    match value.tag {
        BMP_STRING if value.content.len().is_multiple_of(2) => {
            let units: Vec<_> = value.content.chunks(2).map(|pair| u16::from_be_bytes([pair[0], pair[1]])).collect();
            String::from_utf16(&units).ok()
        }
        tag if OTHER_STRINGS.contains(&tag) => String::from_utf8(value.content.to_vec()).ok(),
        _ => None,
    }
}

fn parse_ip_address(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(|bytes| Ipv4Addr::from(bytes).into());
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(|bytes| Ipv6Addr::from(bytes).into())).ok()
}

/// Converts a time in the format `YYMMDDhhmmssZ` or `YYYYMMDDhhmmssZ` to seconds since 1970.
fn parse_time(value: Element<'_>) -> Option<i64> {
    let digits = std::str::from_utf8(value.content).ok()?.strip_suffix('Z')?;
    let (year, rest) = match value.tag {
        UTC_TIME => {
            let (year, rest) = digits.split_at_checked(2)?;
            // Years with two digits are from 1950 to 2049.
            let year: i64 = year.parse().ok()?;
            (if year < 50 { 2000 + year } else { 1900 + year }, rest)
        }
        GENERALIZED_TIME => {
            let (year, rest) = digits.split_at_checked(4)?;
            (year.parse().ok()?, rest)
        }
        _ => return None,
    };
    if rest.len() != 10 || !rest.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let part = |start: usize| rest[start..start + 2].parse::<i64>().ok();
    let days = days_since_1970(year, part(0)?, part(2)?);
    Some(((days * 24 + part(4)?) * 60 + part(6)?) * 60 + part(8)?)
}

fn days_since_1970(year: i64, month: i64, day: i64) -> i64 {
    // Count years from March to February, so that a leap day is the last day of a year. March is month 0, and
    // `(month * 306 + 5) / 10` is the number of days from March 1 to the first day of the month. There are 719,468 days
    // from March 1 of the year 0 to January 1, 1970.
    let (year, month) = if month < 3 { (year - 1, month + 9) } else { (year, month - 3) };
    365 * year + year / 4 - year / 100 + year / 400 + (month * 306 + 5) / 10 + day - 1 - 719_468
}

/// A revocation list: the serial numbers of revoked certificates.
#[derive(Debug, PartialEq, Eq)]
pub struct RevocationList(BTreeSet<Vec<u8>>);

/// Removes leading zeros from an integer, so that equal serial numbers have equal bytes.
fn trim_leading_zeros(integer: &[u8]) -> &[u8] {
    &integer[integer.iter().take_while(|byte| **byte == 0).count()..]
}

impl RevocationList {
    /// Parses a revocation list. Like etcd, does not check the list's signature and dates.
    pub fn parse(mut der: &[u8]) -> Option<Self> {
        let mut fields = take_element(&mut take_element(&mut der, SEQUENCE)?, SEQUENCE)?;
        optional_element(&mut fields, INTEGER);
        take_element(&mut fields, SEQUENCE)?; // signature algorithm
        take_element(&mut fields, SEQUENCE)?; // issuer
        parse_time(next_element(&mut fields)?)?;
        let _next_update =
            optional_element(&mut fields, UTC_TIME).or_else(|| optional_element(&mut fields, GENERALIZED_TIME));
        let entries = elements(optional_element(&mut fields, SEQUENCE).unwrap_or_default())?;
        let serials = entries.into_iter().map(|mut entry| take_element(&mut entry.content, INTEGER));
        Some(Self(
            serials.map(|serial| serial.map(|serial| trim_leading_zeros(serial).to_vec())).collect::<Option<_>>()?,
        ))
    }

    pub fn contains(&self, certificate: &Certificate<'_>) -> bool {
        self.0.contains(trim_leading_zeros(certificate.serial))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_times_are_parsed() {
        let cases = [
            (UTC_TIME, "700101000000Z", Some(0)),
            (UTC_TIME, "491231235959Z", Some(2_524_607_999)),
            (UTC_TIME, "500101000000Z", Some(-631_152_000)),
            (GENERALIZED_TIME, "20000229000000Z", Some(951_782_400)),
            (GENERALIZED_TIME, "20000301000000Z", Some(951_868_800)),
            (GENERALIZED_TIME, "99991231235959Z", Some(253_402_300_799)),
            (GENERALIZED_TIME, "20000229000000", None),
            (GENERALIZED_TIME, "200002290000Z", None),
            (UTC_TIME, "7001010000-1Z", None),
            (INTEGER, "700101000000Z", None),
        ];
        for (tag, text, seconds) in cases {
            let content = text.as_bytes();
            assert_eq!(parse_time(Element { tag, content, encoded: content }), seconds, "{text}");
        }
    }

    #[test]
    fn truncated_certificates_are_rejected_and_damaged_ones_cause_no_panic() {
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = rcgen::CertificateParams::new(vec!["a.example".into(), "::1".into()]).unwrap();
        let der = certificate.self_signed(&key).unwrap().der().to_vec();
        assert!(Certificate::parse(&der).is_some());
        for end in 0..der.len() {
            assert!(Certificate::parse(&der[..end]).is_none(), "{end} bytes");
        }
        // A changed byte must not cause a panic.
        for position in 0..der.len() {
            for value in [0, 0x30, 0x7f, 0x80, 0x84, 0xff] {
                let mut damaged = der.clone();
                damaged[position] = value;
                if let Some(certificate) = Certificate::parse(&damaged) {
                    let _ = (certificate.identity(), certificate.allows_purpose(CLIENT_AUTH));
                }
                let _ = RevocationList::parse(&damaged);
            }
        }
    }
}
