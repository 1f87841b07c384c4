//! Generates and loads the keys for tokens, in the formats that `pulsar tokens` and `openssl` write.

use std::path::Path;

pub use jsonwebtoken::Algorithm;
use jsonwebtoken::{AlgorithmFamily, DecodingKey, EncodingKey, Header};
use ring::rand::{SecureRandom, SystemRandom};
use ring::signature::{EcdsaKeyPair, KeyPair};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{PrivateKeyDer, SubjectPublicKeyInfoDer, alg_id};
use tokio_rustls::rustls::sign::public_key_to_spki;
use x509_cert::der::Decode;
use x509_cert::spki::SubjectPublicKeyInfoRef;

use super::ConfigError;
use super::signatures::{self, Scheme};
use crate::key_files::{ENCRYPTED, KeyKind, has_encrypted_key, normalize_pem, rsa_modulus};
use crate::reloaded::File;

/// Minimum length of an HMAC secret (RFC 7518, 3.2). A shorter secret can be brute-forced from one token.
const SECRET_BYTES_MIN: usize = 32;
/// The first byte of an uncompressed elliptic curve point (SEC 1, 2.3.3).
const UNCOMPRESSED_POINT: u8 = 4;
const NO_PUBLIC_KEY: &str = "the file holds no public key; expected an RSA or EC key in PEM or DER format";

/// A key that verifies token signatures.
pub(super) struct Key {
    /// The key id (`kid`), if the key comes from a key set.
    pub(super) id: Option<String>,
    pub(super) key: DecodingKey,
}

/// Newly generated key material, ready to be written to files.
pub enum Generated {
    /// An HMAC secret, which both signs and verifies tokens.
    Secret(Vec<u8>),
    /// A private and a public key, both DER-encoded.
    Pair {
        /// The private key in PKCS #8 format.
        private: Vec<u8>,
        /// The public key in SubjectPublicKeyInfo format.
        public: Vec<u8>,
    },
}

/// Parses the name of a supported signature algorithm. The error lists the supported names.
pub fn algorithm(name: &str) -> Result<Algorithm, &'static str> {
    let known = name.parse().ok().filter(|algorithm| Scheme::of(*algorithm).is_ok());
    known.ok_or("use HS256, HS384, HS512, RS256, RS384, RS512, ES256 or ES384")
}

/// Generates a secret or key pair for `algorithm` from the system's random source. RSA is not supported.
pub fn generate(algorithm: Algorithm) -> Result<Generated, &'static str> {
    const NO_RANDOM: &str = "the system's random source failed";
    let random = SystemRandom::new();
    match Scheme::of(algorithm) {
        Ok(Scheme::Hmac(kind)) => {
            let mut secret = vec![0; kind.digest_algorithm().output_len()];
            random.fill(&mut secret).map_err(|_| NO_RANDOM)?;
            Ok(Generated::Secret(secret))
        }
        Ok(Scheme::Ecdsa(kind, _)) => {
            let private =
                EcdsaKeyPair::generate_pkcs8(kind, &random).map_err(|_| NO_RANDOM)?.as_ref().to_vec();
            let pair = EcdsaKeyPair::from_pkcs8(kind, &private, &random).map_err(|_| NO_RANDOM)?;
            let curve = if algorithm == Algorithm::ES256 { alg_id::ECDSA_P256 } else { alg_id::ECDSA_P384 };
            Ok(Generated::Pair { private, public: public_key_to_spki(&curve, pair.public_key()).to_vec() })
        }
        _ => Err("generate RSA keys with `openssl genpkey -algorithm RSA` and `openssl pkey -pubout`"),
    }
}

/// Creates a token with these claims, signed with the secret or private key in the file at `path`.
pub fn sign(path: &Path, algorithm: Algorithm, claims: &serde_json::Value) -> Result<String, ConfigError> {
    signatures::install();
    let file = File::read(path)?;
    let text = normalize_pem(&file.bytes);
    let pem = PrivateKeyDer::from_pem_slice(text.as_bytes());
    if pem.is_err() && has_encrypted_key(&text) {
        return Err(ConfigError::new(path, ENCRYPTED));
    }
    let der = pem.as_ref().map_or(&file.bytes[..], PrivateKeyDer::secret_der);
    let key = match algorithm.family() {
        AlgorithmFamily::Hmac => EncodingKey::from_secret(secret_bytes(&file)?),
        AlgorithmFamily::Rsa => Ok(EncodingKey::from_rsa_der(der)),
        _ => Ok(EncodingKey::from_ec_der(der)),
    };
    key.and_then(|key| jsonwebtoken::encode(&Header::new(algorithm), claims, &key)).map_err(|_| {
        let needed = match algorithm {
            Algorithm::ES256 => "a P-256 key as PKCS #8; `openssl pkey` converts an EC PRIVATE KEY",
            Algorithm::ES384 => "a P-384 key as PKCS #8; `openssl pkey` converts an EC PRIVATE KEY",
            _ => "an RSA key of 2048 to 4096 bits",
        };
        let reason =
            format!("the file holds no private key for {algorithm:?}, which needs {needed}; see --algorithm");
        ConfigError::new(path, reason)
    })
}

pub(super) fn secret(file: &File) -> Result<Key, ConfigError> {
    let key = DecodingKey::from_secret(secret_bytes(file)?);
    Ok(Key { id: None, key: key.map_err(|error| ConfigError::new(&file.path, error))? })
}

/// Returns the file's bytes as an HMAC secret. Rejects asymmetric keys, because a public key used as a secret
/// would let anyone sign tokens.
fn secret_bytes(file: &File) -> Result<&[u8], ConfigError> {
    let is_der = SubjectPublicKeyInfoRef::from_der(&file.bytes).is_ok() || rsa_modulus(&file.bytes).is_some();
    if is_der || file.text().is_ok_and(|text| text.contains("-----BEGIN ") || text.contains("\"kty\"")) {
        return Err(ConfigError::new(&file.path, "the file holds a public or private key, not a secret"));
    }
    if file.bytes.len() < SECRET_BYTES_MIN {
        return Err(ConfigError::new(
            &file.path,
            "a secret must have at least 32 bytes; generate one with `magnetar token keys DIR --algorithm HS256`",
        ));
    }
    Ok(&file.bytes)
}

/// Returns every public key of a PEM file, or the one key of a DER file. Each key must be able to verify one
/// of the `allowed` algorithms.
pub(super) fn public(file: &File, allowed: &[Algorithm]) -> Result<Vec<Key>, ConfigError> {
    let refused = |reason: &str| ConfigError::new(&file.path, reason);
    // The PEM parser skips blocks with the PKCS #1 label, so the label is replaced. `public_key`
    // distinguishes the two encodings by their content.
    let pem = normalize_pem(&file.bytes).replace(" RSA PUBLIC KEY-----", " PUBLIC KEY-----");
    if !pem.contains("-----BEGIN ") {
        return Ok(vec![public_key(&file.bytes, allowed).map_err(|reason| refused(&reason))?]);
    }
    if !pem.contains("-----BEGIN PUBLIC KEY-----") {
        return Err(refused(if pem.contains("PRIVATE KEY-----") {
            "the file holds a private key; extract its public key with `openssl pkey -pubout`"
        } else if pem.contains("CERTIFICATE-----") {
            "the file holds a certificate; extract its public key with `openssl x509 -pubkey -noout`"
        } else {
            NO_PUBLIC_KEY
        }));
    }
    let mut keys = Vec::new();
    for (der, number) in SubjectPublicKeyInfoDer::pem_slice_iter(pem.as_bytes()).zip(1..) {
        let der = der.map_err(|_| refused(&format!("key {number} is not valid PEM")))?;
        keys.push(public_key(&der, allowed).map_err(|reason| refused(&format!("key {number}: {reason}")))?);
    }
    if keys.is_empty() { Err(refused(NO_PUBLIC_KEY)) } else { Ok(keys) }
}

fn public_key(der: &[u8], allowed: &[Algorithm]) -> Result<Key, String> {
    let (kind, bytes) = match SubjectPublicKeyInfoRef::from_der(der) {
        Ok(info) => (KeyKind::of(&info), info.subject_public_key.raw_bytes()),
        Err(_) => (KeyKind::of_rsa(rsa_modulus(der).ok_or(NO_PUBLIC_KEY)?), der),
    };
    let (key, algorithms): (_, &[Algorithm]) = match kind.map_err(|reason| reason.to_string())? {
        KeyKind::Rsa => {
            (DecodingKey::from_rsa_der(bytes), &[Algorithm::RS256, Algorithm::RS384, Algorithm::RS512])
        }
        KeyKind::Ed25519 => return Err("an Ed25519 key cannot verify tokens; use RSA or ECDSA".into()),
        _ if bytes.first() != Some(&UNCOMPRESSED_POINT) => {
            return Err(
                "the key is compressed; convert it with `openssl ec -pubin -conv_form uncompressed`".into()
            );
        }
        KeyKind::P256 => (DecodingKey::from_ec_der(bytes), &[Algorithm::ES256]),
        KeyKind::P384 => (DecodingKey::from_ec_der(bytes), &[Algorithm::ES384]),
    };
    if !algorithms.iter().any(|algorithm| allowed.contains(algorithm)) {
        return Err(format!("the key is for {:?}, which is not in --auth-token-algorithms", algorithms[0]));
    }
    Ok(Key { id: None, key })
}
