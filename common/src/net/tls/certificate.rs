//! Extracts the common name and the period of validity from a certificate.

use std::path::Path;

use x509_cert::attr::AttributeTypeAndValue;
use x509_cert::der::Decode;
use x509_cert::der::oid::db::rfc4519::{COMMON_NAME, COUNTRY_NAME, DOMAIN_COMPONENT};
use x509_cert::ext::pkix::name::DirectoryString;
use x509_cert::name::Name;

use super::TlsError;
use crate::reloaded::File;

/// The fields of a certificate that authentication uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// The most specific common name (CN) of the certificate's subject.
    pub name: String,
    /// Time at which the certificate expires, in ms since the Unix epoch.
    pub expires_ms: u64,
}

impl Certificate {
    /// Reads the first certificate of a PEM file without verifying it. Returns `None` if it has no common
    /// name.
    pub fn read(path: &Path) -> Result<Option<Self>, TlsError> {
        Ok(Self::parse(&File::read(path)?.certificates()?[0]))
    }

    pub(crate) fn parse(der: &[u8]) -> Option<Self> {
        let certificate = x509_cert::Certificate::from_der(der).ok()?;
        let signed = certificate.tbs_certificate();
        Some(Self {
            name: most_specific_common_name(signed.subject())?,
            expires_ms: signed.validity().not_after.to_unix_duration().as_secs().saturating_mul(1000),
        })
    }
}

/// The period in which a certificate is valid, in seconds since the Unix epoch. Periods are ordered by their end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Validity {
    pub(crate) end_s: u64,
    pub(crate) start_s: u64,
}

impl Validity {
    pub(super) fn parse(der: &[u8]) -> Option<Self> {
        let certificate = x509_cert::Certificate::from_der(der).ok()?;
        let validity = certificate.tbs_certificate().validity();
        Some(Self {
            end_s: validity.not_after.to_unix_duration().as_secs(),
            start_s: validity.not_before.to_unix_duration().as_secs(),
        })
    }
}

/// Returns the common name that identifies the certificate's holder.
///
/// A subject is encoded from the directory root down (`DC=org`, `CN=Users`, `CN=ann`), so the last CN names
/// the holder. Tools print subjects in the opposite order, and some issuers encode them in that order. The
/// root is then last, and the first CN is used.
fn most_specific_common_name(subject: &Name) -> Option<String> {
    let is_root = |part: &AttributeTypeAndValue| [DOMAIN_COMPONENT, COUNTRY_NAME].contains(&part.oid);
    let is_reversed = is_root(subject.iter().last()?) && subject.iter().next()?.oid == COMMON_NAME;
    let mut names = subject.iter().filter(|part| part.oid == COMMON_NAME);
    let name = if is_reversed { names.next() } else { names.last() }?;
    DirectoryString::try_from(&name.value).ok().map(String::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_specific_common_name_is_the_role() {
        // These are in the printed order of RFC 4514, which is the reverse of the encoded order.
        for (subject, role) in [
            ("CN=ann,CN=Users,DC=corp,DC=org", Some("ann")),
            ("CN=ann,CN=Users", Some("ann")),
            ("DC=org,DC=corp,CN=Users,CN=ann", Some("ann")),
            ("OU=shop,CN=ann,C=DE", Some("ann")),
            ("O=corp,C=DE", None),
        ] {
            assert_eq!(most_specific_common_name(&subject.parse().unwrap()).as_deref(), role, "{subject}");
        }
    }
}
