//! Whom a certificate names, and for how long.

use std::path::Path;

use x509_cert::der::Decode;

use super::TlsError;
use crate::reloaded::File;

/// What counts of a certificate once its signature is verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// The common name (CN) of its subject.
    pub name: String,
    /// Milliseconds since 1970.
    pub expires_ms: u64,
}

impl Certificate {
    /// The first one of a PEM file, unverified. `None`: it has no common name.
    pub fn read(path: &Path) -> Result<Option<Self>, TlsError> {
        Ok(Self::parse(&File::read(path)?.certificates()?[0]))
    }

    pub(crate) fn parse(der: &[u8]) -> Option<Self> {
        let certificate = x509_cert::Certificate::from_der(der).ok()?;
        let signed = certificate.tbs_certificate();
        Some(Self {
            name: signed.subject().common_name().ok()??.value().into_owned(),
            expires_ms: signed.validity().not_after.to_unix_duration().as_secs().saturating_mul(1000),
        })
    }
}
