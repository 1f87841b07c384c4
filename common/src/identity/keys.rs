//! Keys of tokens, in the forms that `pulsar tokens` and `openssl` write.

use std::path::Path;

pub use jsonwebtoken::Algorithm;
use jsonwebtoken::{AlgorithmFamily, DecodingKey, EncodingKey, Header};
use ring::rand::{SecureRandom, SystemRandom};
use ring::signature::{EcdsaKeyPair, KeyPair};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{PrivateKeyDer, SubjectPublicKeyInfoDer, alg_id};
use tokio_rustls::rustls::sign::public_key_to_spki;
use x509_cert::der::Decode;
use x509_cert::der::oid::db::rfc5912::{ID_EC_PUBLIC_KEY, RSA_ENCRYPTION};
use x509_cert::spki::SubjectPublicKeyInfoRef;

use super::ConfigError;
use super::signatures::{self, Scheme};
use crate::reloaded::File;

/// RFC 7518, 3.2: a shorter secret can be guessed from one token.
const SECRET_BYTES_MIN: usize = 32;

/// Verifies tokens.
pub(super) struct Key {
    /// `kid`, in a key set.
    pub(super) id: Option<String>,
    pub(super) key: DecodingKey,
}

/// The contents of new key files.
pub enum Generated {
    /// Signs and verifies.
    Secret(Vec<u8>),
    /// Both as DER.
    Pair {
        /// PKCS #8.
        private: Vec<u8>,
        /// SubjectPublicKeyInfo.
        public: Vec<u8>,
    },
}

/// An algorithm by its name, if it is supported.
pub fn algorithm(name: &str) -> Result<Algorithm, &'static str> {
    let known = name.parse().ok().filter(|algorithm| Scheme::of(*algorithm).is_ok());
    known.ok_or("use HS256, HS384, HS512, RS256, RS384, RS512, ES256 or ES384")
}

/// New keys from the system's random source.
pub fn generate(algorithm: Algorithm) -> Result<Generated, &'static str> {
    const NO_RANDOM: &str = "the system gives no random numbers";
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
        _ => Err("make RSA keys with `openssl genpkey -algorithm RSA` and `openssl pkey -pubout`"),
    }
}

/// A token of these claims, signed with the secret or the private key in a file.
pub fn sign(path: &Path, algorithm: Algorithm, claims: &serde_json::Value) -> Result<String, ConfigError> {
    signatures::install();
    let file = File::read(path)?;
    let pem = PrivateKeyDer::from_pem_slice(&file.bytes);
    let der = pem.as_ref().map_or(&file.bytes[..], PrivateKeyDer::secret_der);
    let key = match algorithm.family() {
        AlgorithmFamily::Hmac => EncodingKey::from_secret(secret_bytes(&file)?),
        AlgorithmFamily::Rsa => Ok(EncodingKey::from_rsa_der(der)),
        _ => Ok(EncodingKey::from_ec_der(der)),
    };
    key.and_then(|key| jsonwebtoken::encode(&Header::new(algorithm), claims, &key)).map_err(|_| {
        ConfigError::new(
            path,
            format!("holds no private key (PKCS #8) for {algorithm:?}; name its algorithm"),
        )
    })
}

pub(super) fn secret(file: &File) -> Result<Key, ConfigError> {
    let key = DecodingKey::from_secret(secret_bytes(file)?);
    Ok(Key { id: None, key: key.map_err(|error| ConfigError::new(&file.path, error))? })
}

/// A public key that is taken for a secret would let everyone sign.
fn secret_bytes(file: &File) -> Result<&[u8], ConfigError> {
    let is_published = |text: &str| text.contains("-----BEGIN ") || text.contains("\"kty\"");
    if public(file).is_ok() || file.text().is_ok_and(is_published) {
        return Err(ConfigError::new(&file.path, "holds a key of a pair, and no secret"));
    }
    if file.bytes.len() < SECRET_BYTES_MIN {
        return Err(ConfigError::new(
            &file.path,
            "a secret has 32 bytes at least; make one with `magnetar token keys`",
        ));
    }
    Ok(&file.bytes)
}

pub(super) fn public(file: &File) -> Result<Key, ConfigError> {
    let pem = file.text().ok().and_then(|text| SubjectPublicKeyInfoDer::from_pem_slice(text.as_bytes()).ok());
    let info = SubjectPublicKeyInfoRef::from_der(pem.as_deref().unwrap_or(&file.bytes));
    let key = match info.map(|info| (info.algorithm.oid, info.subject_public_key.raw_bytes())) {
        Ok((kind, key)) if kind == RSA_ENCRYPTION => DecodingKey::from_rsa_der(key),
        Ok((kind, key)) if kind == ID_EC_PUBLIC_KEY => DecodingKey::from_ec_der(key),
        _ => return Err(ConfigError::new(&file.path, "holds no public key, RSA or EC, as PEM or DER")),
    };
    Ok(Key { id: None, key })
}
