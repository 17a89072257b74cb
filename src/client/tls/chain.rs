//! The rules for a whole chain of certificates that etcd checks, but `rustls-webpki` does not. That library knows only
//! the name, the key and the name constraints of a trusted CA, and it ignores policies.
//!
//! `tests/security/chains.rs` compares the results with those of Go.

use std::{collections::BTreeSet, net::Ipv4Addr};

use webpki::Error;
use x509_parser::extensions::{GeneralName, ParsedExtension};

use super::certificate::Certificate;

/// The policy 2.5.29.32.0, which stands for all others.
const ANY_POLICY: &[u8] = &[0x55, 0x1d, 0x20, 0];

/// Checks a chain with valid signatures. It begins with the certificate of a client or server, and ends with a trusted
/// CA.
pub(super) fn check(chain: &[Certificate<'_>]) -> Result<(), Error> {
    for (position, certificate) in chain.iter().enumerate() {
        if certificate.has_unknown_critical_extension() {
            return Err(Error::UnsupportedCriticalExtension);
        }
        let below = &chain[..position];
        let intermediates_below = position.saturating_sub(1);
        for extension in certificate.extensions() {
            match extension {
                ParsedExtension::BasicConstraints(constraints)
                    if constraints.path_len_constraint.is_some_and(|max| intermediates_below > max as usize) =>
                {
                    return Err(Error::PathLenConstraintViolated);
                }
                ParsedExtension::NameConstraints(_) if !below.iter().all(has_comparable_names) => {
                    return Err(Error::NameConstraintViolation);
                }
                _ => {}
            }
        }
    }
    // The policies of the trusted CA do not count.
    let signed = &chain[..chain.len().saturating_sub(1)];
    if requires_policy(signed) && !has_common_policy(signed) { Err(Error::ExtensionValueInvalid) } else { Ok(()) }
}

/// Returns whether all names could be compared with a constraint. etcd demands this even if the CA limits only other
/// kinds of names.
fn has_comparable_names(certificate: &Certificate<'_>) -> bool {
    let is_domain = |name: &str| {
        name.split('.').all(|label| !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_graphic()))
    };
    let is_comparable = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) => name.is_empty() || is_domain(name),
        GeneralName::RFC822Name(address) => {
            address.split_once('@').is_some_and(|(user, domain)| !user.is_empty() && is_domain(domain))
        }
        GeneralName::URI(uri) => host_name(uri).is_some_and(is_domain),
        _ => true,
    };
    certificate.extensions().all(|extension| match extension {
        ParsedExtension::SubjectAlternativeName(names) => names.general_names.iter().all(is_comparable),
        _ => true,
    })
}

/// Returns `None` if the URI has no host, or an IP address.
fn host_name(uri: &str) -> Option<&str> {
    let (_scheme, rest) = uri.split_once("://")?;
    let authority = rest.split(['/', '?', '#']).next()?;
    let host = authority.rsplit('@').next()?.split(':').next()?;
    (!host.starts_with('[') && host.parse::<Ipv4Addr>().is_err()).then_some(host)
}

/// A certificate can require a policy for chains that have at least a certain number of certificates below it (RFC
/// 5280, 4.2.1.11).
fn requires_policy(chain: &[Certificate<'_>]) -> bool {
    chain.iter().enumerate().any(|(count_below, certificate)| {
        certificate.extensions().any(|extension| match extension {
            ParsedExtension::PolicyConstraints(constraints) => {
                constraints.require_explicit_policy.is_some_and(|count| count_below >= count as usize)
            }
            _ => false,
        })
    })
}

/// Returns whether all certificates allow one policy. This is stricter than etcd: a policy that is mapped to another
/// one does not count, and neither does [`ANY_POLICY`] if a certificate limits its use.
fn has_common_policy(chain: &[Certificate<'_>]) -> bool {
    let mut unusable = BTreeSet::new();
    for extension in chain.iter().flat_map(Certificate::extensions) {
        match extension {
            ParsedExtension::InhibitAnyPolicy(_) => _ = unusable.insert(ANY_POLICY),
            ParsedExtension::PolicyMappings(list) => {
                unusable.extend(list.mappings.iter().map(|mapping| mapping.issuer_domain_policy.as_bytes()));
            }
            _ => {}
        }
    }
    let usable: Vec<BTreeSet<_>> = chain
        .iter()
        .map(|certificate| policies(certificate).filter(|policy| !unusable.contains(policy)).collect())
        .collect();
    usable.iter().flatten().any(|policy| usable.iter().all(|own| own.contains(policy) || own.contains(ANY_POLICY)))
}

fn policies<'a>(certificate: &'a Certificate<'a>) -> impl Iterator<Item = &'a [u8]> {
    let lists = certificate.extensions().filter_map(|extension| match extension {
        ParsedExtension::CertificatePolicies(list) => Some(list),
        _ => None,
    });
    lists.flatten().map(|policy| policy.policy_id.as_bytes())
}
