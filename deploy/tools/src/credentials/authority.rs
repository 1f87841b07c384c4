//! Signs certificates and revocation lists with one certificate authority. No IO.

use std::time::{Duration, SystemTime};

use anyhow::Result;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationList, CertificateRevocationListParams,
    DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    RevokedCertParams, SerialNumber,
};
use serde::{Deserialize, Serialize};

/// The lifetime of an authority. Replacing one needs a change in every client, so it outlasts the cluster.
const AUTHORITY_LIFETIME: Duration = Duration::from_secs(30 * 365 * 86_400);

/// A certificate's validity begins this much earlier, because another machine's clock may be behind.
const CLOCK_SKEW: Duration = Duration::from_secs(86_400);

/// The hosts that every server's certificate has, so that tools on its machine and forwarded ports can connect.
const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// A certificate and its private key, both in PEM.
#[derive(Serialize, Deserialize)]
pub(super) struct Identity {
    pub(super) certificate: String,
    pub(super) key: String,
}

/// A self-signed certificate authority.
#[derive(Serialize, Deserialize)]
pub(super) struct Authority {
    /// The common name, which differs between clusters.
    name: String,
    #[serde(flatten)]
    pub(super) identity: Identity,
}

/// The contents of a certificate that an authority is asked to sign.
pub(super) struct Request<'a> {
    pub(super) role: &'a str,
    /// The names and addresses of a server. A client has none.
    pub(super) hosts: &'a [String],
    pub(super) serial: u64,
    pub(super) now: SystemTime,
    pub(super) lifetime: Duration,
}

impl Authority {
    pub(super) fn generate(name: String, now: SystemTime) -> Result<Self> {
        let key = KeyPair::generate()?;
        let mut params = authority_params(&name);
        params.not_before = (now - CLOCK_SKEW).into();
        params.not_after = (now + AUTHORITY_LIFETIME).into();
        let certificate = params.self_signed(&key)?.pem();
        Ok(Self { name, identity: Identity { certificate, key: key.serialize_pem() } })
    }

    /// Returns a new key with its certificate.
    pub(super) fn issue(&self, request: &Request<'_>) -> Result<Identity> {
        let mut hosts = request.hosts.to_vec();
        let mut purposes = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if !hosts.is_empty() {
            hosts.extend(LOOPBACK.map(String::from).into_iter().filter(|host| !request.hosts.contains(host)));
            purposes.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        let mut params = CertificateParams::new(hosts)?;
        params.distinguished_name = common_name(request.role);
        params.serial_number = Some(request.serial.into());
        params.not_before = (request.now - CLOCK_SKEW).into();
        params.not_after = (request.now + request.lifetime).into();
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = purposes;
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate()?;
        let certificate = params.signed_by(&key, &self.issuer()?)?.pem();
        Ok(Identity { certificate, key: key.serialize_pem() })
    }

    /// Returns a list of these serial numbers, each with the time of its revocation. The list does not expire before the
    /// authority, because nothing would fetch a newer one.
    pub(super) fn revocation_list(
        &self,
        revoked: impl Iterator<Item = (u64, SystemTime)>,
        now: SystemTime,
    ) -> Result<CertificateRevocationList> {
        let entry = |(serial, time): (u64, SystemTime)| RevokedCertParams {
            serial_number: serial.into(),
            revocation_time: time.into(),
            reason_code: None,
            invalidity_date: None,
        };
        let revoked_certs = Vec::from_iter(revoked.map(entry));
        let params = CertificateRevocationListParams {
            this_update: (now - CLOCK_SKEW).into(),
            next_update: (now + AUTHORITY_LIFETIME).into(),
            crl_number: SerialNumber::from(revoked_certs.len() as u64 + 1),
            issuing_distribution_point: None,
            revoked_certs,
            key_identifier_method: KeyIdMethod::Sha256,
        };
        Ok(params.signed_by(&self.issuer()?)?)
    }

    fn issuer(&self) -> Result<Issuer<'static, KeyPair>> {
        Ok(Issuer::new(authority_params(&self.name), KeyPair::from_pem(&self.identity.key)?))
    }
}

fn authority_params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = common_name(name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn common_name(name: &str) -> DistinguishedName {
    let mut subject = DistinguishedName::new();
    subject.push(DnType::CommonName, name);
    subject
}
