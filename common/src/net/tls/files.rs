//! Certificates and keys in PEM files.

use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::pki_types::pem::{self, PemObject};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::TlsError;
use crate::reloaded::{File, Unreadable};

impl From<Unreadable> for TlsError {
    fn from(Unreadable { path, source }: Unreadable) -> Self {
        TlsError::Read { path, source }
    }
}

impl File {
    fn wrong(&self, what: &'static str) -> impl Fn(pem::Error) -> TlsError {
        let path = self.path.clone();
        move |source| TlsError::Pem { path: path.clone(), what, source }
    }

    /// At least one.
    pub(super) fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        let wrong = self.wrong("certificate");
        let all =
            CertificateDer::pem_slice_iter(&self.bytes).collect::<Result<Vec<_>, _>>().map_err(&wrong)?;
        if all.is_empty() { Err(wrong(pem::Error::NoItemsFound)) } else { Ok(all) }
    }

    pub(super) fn private_key(&self) -> Result<PrivateKeyDer<'static>, TlsError> {
        PrivateKeyDer::from_pem_slice(&self.bytes).map_err(self.wrong("private key"))
    }

    /// Its certificates as authorities.
    pub(super) fn authorities(&self) -> Result<RootCertStore, TlsError> {
        let mut roots = RootCertStore::empty();
        for authority in self.certificates()? {
            roots.add(authority)?;
        }
        Ok(roots)
    }
}
