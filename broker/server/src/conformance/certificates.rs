//! Writes the certificates of the test broker and of its client.

use std::path::Path;
use std::time::Duration;

use magnetar_common::net::tls::{TlsClient, TlsClientConfig, TlsConfig, TlsIdentity};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd};

use super::driver::USER;

/// The time at which the client's certificate expires, which is 2200-01-01. The TLS handshake checks it against the
/// system's clock, and the session against the broker's.
pub(super) const EXPIRY: Duration = Duration::from_secs(7_258_118_400);

/// Returns the broker's files, and a client that presents a certificate for the role [`USER`].
pub(super) fn issue(folder: &Path) -> (TlsConfig, TlsClient) {
    let write = |name: &str, pem: String| {
        std::fs::write(folder.join(name), pem).expect("a file");
        folder.join(name)
    };
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().expect("a key");
    let authority = CertifiedIssuer::self_signed(params, key).expect("an authority");
    let ca = write("ca.pem", authority.pem());

    let identity = |name: &str| {
        let key = KeyPair::generate().expect("a key");
        let mut params = CertificateParams::new(["127.0.0.1".into()]).expect("a host");
        params.distinguished_name.push(DnType::CommonName, name);
        params.not_after = date_time_ymd(1970, 1, 1) + EXPIRY;
        let certificate = params.signed_by(&key, &authority).expect("a certificate");
        TlsIdentity {
            certificate: write(&format!("{name}.pem"), certificate.pem()),
            key: write(&format!("{name}.key"), key.serialize_pem()),
        }
    };
    let TlsIdentity { certificate, key } = identity("broker");
    let server = TlsConfig { certificate, key, client_ca: Some(ca.clone()) };
    let client = TlsClient::load(TlsClientConfig { ca, identity: Some(identity(USER)) }).expect("a client");
    (server, client)
}
