//! Extracts the common name and the period of validity from a certificate.

use std::path::Path;

use x509_cert::der::Decode;

use super::TlsError;
use super::subject::{self, Subject};
use crate::reloaded::File;

/// The fields of a certificate that authentication uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// The most specific common name (CN) of the certificate's subject. On a broker's ports it is the whole subject, from
    /// which the broker derives the role.
    pub name: String,
    /// Time at which the certificate expires, in ms since the Unix epoch.
    pub expires_ms: u64,
}

/// The part of a certificate's subject that becomes [`Certificate::name`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Naming {
    CommonName,
    Subject,
}

impl Certificate {
    /// Reads the first certificate of a PEM file without verifying it. Returns `None` if it has no common
    /// name.
    pub fn read(path: &Path) -> Result<Option<Self>, TlsError> {
        Self::read_named(path, Naming::CommonName)
    }

    pub fn read_named(path: &Path, naming: Naming) -> Result<Option<Self>, TlsError> {
        Ok(Self::parse(&File::read(path)?.certificates()?[0], naming))
    }

    pub(crate) fn parse(der: &[u8], naming: Naming) -> Option<Self> {
        let certificate = x509_cert::Certificate::from_der(der).ok()?;
        let signed = certificate.tbs_certificate();
        let subject = Subject::parse(&subject::text_of(signed.subject()))?;
        Some(Self {
            name: if naming == Naming::Subject { subject.text() } else { subject.common_name()? },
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
