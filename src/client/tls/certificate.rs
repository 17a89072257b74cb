//! The content of certificates and revocation lists. `rustls-webpki` cannot be used for this: it does not return all
//! names in a certificate, and it rejects certificates and revocation lists that etcd accepts.

use std::{collections::BTreeSet, net::IpAddr};

use x509_parser::{
    asn1_rs::{Any, FromDer, Tag},
    certificate::X509Certificate,
    extensions::{GeneralName, KeyUsage, ParsedExtension},
    num_bigint::BigUint,
    revocation_list::CertificateRevocationList,
    x509::X509Version,
};

/// The side of a connection that presents a certificate.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Purpose {
    Server,
    Client,
}

/// Names in a certificate of a client or a server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// Empty if the certificate has no common name.
    pub common_name: String,
    pub dns_names: Vec<String>,
    pub ip_addresses: Vec<IpAddr>,
}

/// The public fields are in DER, in the form in which `rustls` compares them.
pub(crate) struct Certificate<'a> {
    /// The part that the issuer has signed.
    pub signed_part: &'a [u8],
    pub signature_algorithm: &'a [u8],
    pub issuer: &'a [u8],
    pub subject: &'a [u8],
    pub public_key: &'a [u8],
    parsed: X509Certificate<'a>,
}

/// Returns the content of the first element in `der`, without its tag and length.
fn content(der: &[u8]) -> Option<&[u8]> {
    Some(Any::from_der(der).ok()?.1.data)
}

impl<'a> Certificate<'a> {
    pub(crate) fn parse(der: &'a [u8]) -> Option<Self> {
        let (rest, parsed) = X509Certificate::from_der(der).ok()?;
        let has_one_algorithm = parsed.signature_algorithm == parsed.tbs_certificate.signature;
        if !rest.is_empty() || !has_one_algorithm || parsed.signature_value.unused_bits != 0 {
            return None;
        }
        let (signed_part, rest) = content(der)?.split_at_checked(parsed.tbs_certificate.as_ref().len())?;
        Some(Self {
            signed_part,
            signature_algorithm: content(rest)?,
            issuer: content(parsed.tbs_certificate.issuer.as_raw())?,
            subject: content(parsed.tbs_certificate.subject.as_raw())?,
            public_key: parsed.tbs_certificate.subject_pki.raw,
            parsed,
        })
    }

    pub(crate) fn signature(&self) -> &[u8] {
        &self.parsed.signature_value.data
    }

    /// The end of the validity period, in seconds since 1970.
    pub(crate) fn not_after(&self) -> i64 {
        self.parsed.validity.not_after.timestamp()
    }

    pub(crate) fn is_valid_at(&self, seconds: u64) -> bool {
        let not_before = self.parsed.validity.not_before.timestamp();
        i64::try_from(seconds).is_ok_and(|now| (not_before..=self.not_after()).contains(&now))
    }

    /// A certificate without a list of purposes may be used for all purposes.
    pub(crate) fn allows_purpose(&self, purpose: Purpose) -> bool {
        match (self.parsed.extended_key_usage(), purpose) {
            (Ok(None), _) => true,
            (Ok(Some(allowed)), Purpose::Server) => allowed.value.any || allowed.value.server_auth,
            (Ok(Some(allowed)), Purpose::Client) => allowed.value.any || allowed.value.client_auth,
            (Err(_), _) => false,
        }
    }

    /// Returns whether this is a CA certificate that may sign other certificates. As in etcd, an empty key usage is
    /// like none.
    pub(crate) fn may_sign(&self) -> bool {
        let is_ca = self.parsed.version == X509Version::V1 || self.parsed.is_ca();
        let allows_signing = |usage: &KeyUsage| usage.flags == 0 || usage.key_cert_sign();
        is_ca && self.parsed.key_usage().is_ok_and(|usage| usage.is_none_or(|usage| allows_signing(usage.value)))
    }

    /// Returns false if etcd cannot parse the certificate, because of a negative serial number or a repeated extension.
    pub(crate) fn is_well_formed(&self) -> bool {
        let is_negative = self.parsed.raw_serial().first().is_some_and(|byte| *byte >= 0x80);
        !is_negative && self.parsed.extensions_map().is_ok()
    }

    /// Returns whether the certificate has a critical extension that etcd does not understand. Such a certificate must
    /// be rejected.
    pub(crate) fn has_unknown_critical_extension(&self) -> bool {
        self.parsed.iter_extensions().any(|extension| extension.critical && !is_known(extension.parsed_extension()))
    }

    pub(super) fn extensions(&self) -> impl Iterator<Item = &ParsedExtension<'a>> {
        self.parsed.iter_extensions().map(|extension| extension.parsed_extension())
    }

    /// Returns the names in the certificate, or `None` if one of them is invalid.
    pub(crate) fn identity(&self) -> Option<Identity> {
        let mut identity = Identity::default();
        // As in etcd, the last common name counts.
        for name in self.parsed.subject.iter_common_name() {
            identity.common_name = parse_text(name.attr_value())?;
        }
        let Some(names) = self.parsed.subject_alternative_name().ok()? else { return Some(identity) };
        for name in &names.value.general_names {
            match name {
                GeneralName::DNSName(name) => identity.dns_names.push((*name).to_owned()),
                GeneralName::IPAddress(bytes) => identity.ip_addresses.push(parse_ip_address(bytes)?),
                _ => {}
            }
        }
        Some(identity)
    }
}

fn is_known(extension: &ParsedExtension<'_>) -> bool {
    use GeneralName::{DNSName, IPAddress, RFC822Name, URI};
    let is_known_name = |name: &GeneralName<'_>| matches!(name, DNSName(_) | IPAddress(_) | RFC822Name(_) | URI(_));
    match extension {
        ParsedExtension::SubjectAlternativeName(names) => names.general_names.iter().any(is_known_name),
        ParsedExtension::NameConstraints(constraints) => {
            let mut subtrees = constraints.permitted_subtrees.iter().chain(&constraints.excluded_subtrees).flatten();
            subtrees.all(|subtree| is_known_name(&subtree.base))
        }
        ParsedExtension::KeyUsage(_)
        | ParsedExtension::ExtendedKeyUsage(_)
        | ParsedExtension::BasicConstraints(_)
        | ParsedExtension::CRLDistributionPoints(_)
        | ParsedExtension::CertificatePolicies(_)
        | ParsedExtension::PolicyConstraints(_)
        | ParsedExtension::PolicyMappings(_)
        | ParsedExtension::InhibitAnyPolicy(_) => true,
        _ => false,
    }
}

fn parse_text(value: &Any<'_>) -> Option<String> {
    match value.tag() {
        Tag::BmpString if value.data.len().is_multiple_of(2) => {
            let units: Vec<_> = value.data.chunks(2).map(|pair| u16::from_be_bytes([pair[0], pair[1]])).collect();
            String::from_utf16(&units).ok()
        }
        Tag::Utf8String | Tag::NumericString | Tag::PrintableString | Tag::TeletexString | Tag::Ia5String => {
            String::from_utf8(value.data.to_vec()).ok()
        }
        _ => None,
    }
}

fn parse_ip_address(bytes: &[u8]) -> Option<IpAddr> {
    <[u8; 4]>::try_from(bytes).map(IpAddr::from).or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

/// A revocation list: the serial numbers of revoked certificates.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RevocationList(BTreeSet<BigUint>);

impl RevocationList {
    /// Parses a revocation list. Like etcd, does not check the list's signature and dates.
    pub(crate) fn parse(der: &[u8]) -> Option<Self> {
        let (_, list) = CertificateRevocationList::from_der(der).ok()?;
        Some(Self(list.iter_revoked_certificates().map(|revoked| revoked.serial().clone()).collect()))
    }

    pub(crate) fn contains(&self, certificate: &Certificate<'_>) -> bool {
        self.0.contains(&certificate.parsed.serial)
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    /// Returns copies of `der` in which one byte is changed.
    fn damaged_copies(der: &[u8]) -> impl Iterator<Item = Vec<u8>> {
        let copy = |position: usize, value| [&der[..position], &[value], &der[position + 1..]].concat();
        (0..der.len()).flat_map(move |position| [0, 0x30, 0x7f, 0x80, 0x84, 0xff].map(|value| copy(position, value)))
    }

    #[test]
    fn truncated_certificates_are_rejected_and_damaged_ones_cause_no_panic() {
        let certificate = CertificateParams::new(vec!["a.example".into(), "::1".into()]).unwrap();
        let der = certificate.self_signed(&KeyPair::generate().unwrap()).unwrap().der().to_vec();
        assert!(Certificate::parse(&der).is_some());
        for end in 0..der.len() {
            assert!(Certificate::parse(&der[..end]).is_none(), "{end} bytes");
        }
        for damaged in damaged_copies(&der) {
            if let Some(certificate) = Certificate::parse(&damaged) {
                let _ = (certificate.identity(), certificate.allows_purpose(Purpose::Client));
            }
        }
    }

    #[test]
    fn a_damaged_revocation_list_is_rejected_instead_of_revoking_less() {
        let date = date_time_ymd(2020, 1, 1);
        let revoked = |serial: u64| rcgen::RevokedCertParams {
            serial_number: serial.into(),
            revocation_time: date,
            reason_code: None,
            invalidity_date: None,
        };
        let list = rcgen::CertificateRevocationListParams {
            this_update: date,
            next_update: date_time_ymd(2021, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![revoked(0x1111), revoked(0x2222)],
            key_identifier_method: rcgen::KeyIdMethod::Sha256,
        };
        let issuer = rcgen::Issuer::new(CertificateParams::default(), KeyPair::generate().unwrap());
        let der = list.signed_by(&issuer).unwrap().der().to_vec();
        assert_eq!(RevocationList::parse(&der).unwrap().0.len(), 2);
        // From the first entry to the end of the date in the second one.
        let entry_bytes = 2 + 4 + 15;
        let first = der.windows(4).position(|bytes| bytes == [2, 2, 0x11, 0x11]).unwrap() - 2;
        let (before, (entries, after)) = (&der[..first], der[first..].split_at(2 * entry_bytes));
        for damaged in damaged_copies(entries) {
            let parsed = RevocationList::parse(&[before, &damaged, after].concat());
            assert!(parsed.is_none_or(|list| list.0.len() == 2), "{damaged:02x?}");
        }
    }
}
