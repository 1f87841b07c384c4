//! Parses and validates certificates, revocation lists and keys from PEM files.

use std::io;

use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::{self, PemObject};
use tokio_rustls::rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::{self, RootCertStore};
use x509_cert::der::Decode;

use super::TlsError;
use super::revocation_lists::Revoked;
use super::verifiers::Refused;
use crate::key_files::{ENCRYPTED, encode_pem, has_encrypted_key, normalize_pem, unsupported_key_of};
use crate::reloaded::{File, FileReadError};

impl From<FileReadError> for TlsError {
    fn from(FileReadError { path, source }: FileReadError) -> Self {
        TlsError::Read { path, source }
    }
}

/// A certificate chain and the private key of its first certificate.
pub(super) struct OwnCertificate {
    pub(super) chain: Vec<CertificateDer<'static>>,
    pub(super) key: PrivateKeyDer<'static>,
}

impl OwnCertificate {
    /// Parses a certificate chain and its private key. If the key file holds several keys, picks the one that
    /// matches the certificate.
    pub(super) fn parse(certificate: &File, key_file: &File) -> Result<Self, TlsError> {
        let chain = certificate.certificates()?;
        if let Some(reason) = unsupported_key_of(&chain[0]) {
            return Err(certificate.unusable(reason));
        }
        let parsed = x509_cert::Certificate::from_der(&chain[0]);
        if parsed.is_ok_and(|parsed| parsed.tbs_certificate().version() != x509_cert::Version::V3) {
            return Err(certificate.unusable(
                "the certificate is not X.509 version 3; issue it with an extension such as subjectAltName",
            ));
        }
        let provider = ring::default_provider();
        let mut error = key_file.missing_item("private key", pem::Error::NoItemsFound);
        let pem = normalize_pem(&key_file.bytes);
        for key in PrivateKeyDer::pem_slice_iter(pem.as_bytes()) {
            error = match key {
                Err(source) => key_file.missing_item("private key", source),
                Ok(key) => match CertifiedKey::from_der(chain.clone(), key.clone_key(), &provider) {
                    Ok(_) => return Ok(Self { chain, key }),
                    Err(rustls::Error::General(_)) => key_file.unusable(
                        "the private key is damaged or not supported; use RSA of 2048 to 4096 bits, ECDSA on P-256 \
                         or P-384, or Ed25519",
                    ),
                    Err(mismatch) => mismatch.into(),
                },
            };
        }
        Err(if has_encrypted_key(&pem) { key_file.unusable(ENCRYPTED) } else { error })
    }

    pub(super) fn key_pem(&self) -> String {
        let label = match self.key {
            PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
            PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
            _ => "PRIVATE KEY",
        };
        encode_pem(label, self.key.secret_der())
    }
}

impl File {
    fn missing_item(&self, what: &'static str, source: pem::Error) -> TlsError {
        TlsError::Pem { path: self.path.clone(), what, source }
    }

    fn unusable(&self, reason: impl ToString) -> TlsError {
        let source = io::Error::new(io::ErrorKind::InvalidData, reason.to_string());
        TlsError::Read { path: self.path.clone(), source }
    }

    /// Parses all certificates in the file. Fails if there is none.
    pub(super) fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        let pem = normalize_pem(&self.bytes);
        match CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>() {
            Ok(all) if all.is_empty() => Err(self.missing_item("certificate", pem::Error::NoItemsFound)),
            Ok(all) => Ok(all),
            // The headers of a traditional encrypted key in the same file are not Base64.
            Err(_) if has_encrypted_key(&pem) => Err(self.unusable(ENCRYPTED)),
            Err(source) => Err(self.missing_item("certificate", source)),
        }
    }

    /// Returns the file's certificates as trusted CAs, and what its lists revoke. One CA with a supported key is enough, because system
    /// bundles hold keys of every kind.
    pub(super) fn authorities(&self) -> Result<(RootCertStore, Refused), TlsError> {
        let all = self.certificates()?;
        let reasons: Option<Vec<_>> = all.iter().map(|authority| unsupported_key_of(authority)).collect();
        if let Some(reasons) = reasons {
            return Err(self.unusable(reasons[0]));
        }
        let revoked = self.revoked()?;
        let mut trusted = all.clone();
        revoked.remove_from(&mut trusted);
        let (anchors, refused) =
            if trusted.is_empty() { (all, Refused::All) } else { (trusted, Refused::Listed(revoked)) };
        let mut roots = RootCertStore::empty();
        for authority in anchors {
            roots.add(authority).map_err(|error| self.unusable(error))?;
        }
        Ok((roots, refused))
    }

    /// Checks that each of the file's lists belongs to one of its authorities. Any other list is probably the wrong one.
    pub(super) fn check_lists(&self) -> Result<(), TlsError> {
        // The PEM parser skips other data. Every list in DER has this tag, and no text has it.
        const OBJECT_IDENTIFIER: char = '\x06';
        if normalize_pem(&self.bytes).contains(OBJECT_IDENTIFIER) {
            return Err(self.unusable(
                "it has binary data, which would be ignored; convert a revocation list with `openssl crl -inform DER`",
            ));
        }
        self.revoked()?.check_issuers(&self.certificates()?).map_err(|error| self.unusable(error))
    }

    /// Parses all revocation lists in the file.
    pub(super) fn lists(&self) -> Result<Vec<CertificateRevocationListDer<'static>>, TlsError> {
        let pem = normalize_pem(&self.bytes);
        let lists: Result<_, _> = CertificateRevocationListDer::pem_slice_iter(pem.as_bytes()).collect();
        lists.map_err(|source| self.missing_item("revocation list", source))
    }

    fn revoked(&self) -> Result<Revoked, TlsError> {
        let mut revoked = Revoked::default();
        for list in self.lists()? {
            revoked.add(&list).map_err(|error| self.unusable(error))?;
        }
        Ok(revoked)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key_files::variants;

    const RSA_1024: &str = include_str!("vectors/rsa-1024.pem");
    const P_521: &str = include_str!("vectors/p-521.pem");

    fn file(bytes: impl Into<Vec<u8>>) -> File {
        File { path: "file.pem".into(), bytes: bytes.into() }
    }

    #[test]
    fn a_list_in_der_behind_the_authority_is_an_error() {
        let (authority, _) = certificate_and_key();
        file(authority.clone()).check_lists().unwrap();
        let appended = [authority.as_bytes(), b"\x30\x82\x01\x0a\x06\x08\x2a"].concat();
        assert!(file(appended).check_lists().unwrap_err().to_string().contains("binary data"));
    }

    fn certificate_and_key() -> (String, String) {
        let made = rcgen::generate_simple_self_signed(vec!["localhost".into()]).unwrap();
        (made.cert.pem(), made.signing_key.serialize_pem())
    }

    #[test]
    fn files_are_read_however_they_were_saved() {
        let (certificate, key) = certificate_and_key();
        for (certificate, key) in variants(&certificate).into_iter().zip(variants(&key)) {
            OwnCertificate::parse(&file(certificate), &file(key)).unwrap();
        }
    }

    #[test]
    fn no_block_of_concatenated_files_is_skipped() {
        let (first, other_key) = certificate_and_key();
        let (second, key) = certificate_and_key();
        for joined in [format!("{first}\u{feff}{second}"), format!("{}{second}", first.trim_end())] {
            assert_eq!(file(joined).authorities().unwrap().0.len(), 2);
        }
        let own = OwnCertificate::parse(&file(second), &file(other_key + &key)).unwrap();
        assert_eq!(own.key_pem(), key);
    }

    #[test]
    fn a_certificate_or_key_that_cannot_work_is_refused_with_the_reason() {
        let (certificate, key) = certificate_and_key();
        let traditional = "-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-256-CBC,00\n\n\
                           AAAA\n-----END RSA PRIVATE KEY-----\n";
        for (certificate, key, reason) in [
            (&*certificate, &*encode_pem("ENCRYPTED PRIVATE KEY", b"secret"), "is encrypted"),
            (&*certificate, traditional, "is encrypted"),
            (&*format!("{certificate}{traditional}"), traditional, "is encrypted"),
            (&*certificate, &*encode_pem("PRIVATE KEY", b"secret"), "damaged or not supported"),
            (RSA_1024, &*key, "RSA key of 1024 bits"),
            (P_521, &*key, "P-521"),
        ] {
            let error = OwnCertificate::parse(&file(certificate), &file(key)).err().unwrap().to_string();
            assert!(
                error.starts_with("cannot use the TLS file file.pem") && error.contains(reason),
                "{error}"
            );
        }
    }

    #[test]
    fn authorities_are_refused_if_none_can_verify_a_certificate() {
        for (authority, reason) in [(RSA_1024, "RSA key of 1024 bits"), (P_521, "P-521")] {
            assert!(file(authority).authorities().unwrap_err().to_string().contains(reason));
            assert!(file(authority.to_owned() + &certificate_and_key().0).authorities().is_ok());
        }
    }
}
