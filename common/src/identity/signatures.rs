//! Lets `jsonwebtoken` sign and verify with `ring`, so that the program needs only one cryptography library.

use jsonwebtoken::crypto::{CryptoProvider, JwtSigner, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::{ErrorKind, Result as JwtResult};
use jsonwebtoken::signature::{Error, Signer, Verifier};
use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind, EncodingKey};
use ring::error::Unspecified;
use ring::rand::SystemRandom;
use ring::signature::{EcdsaKeyPair, RsaKeyPair, RsaPublicKeyComponents, UnparsedPublicKey};
use ring::{hmac, signature as kinds};

/// Installs `ring` as the crypto provider of `jsonwebtoken`. Must be called before any token is signed or
/// verified.
pub(super) fn install() {
    static RING: CryptoProvider = CryptoProvider {
        signer_factory: |algorithm, key| {
            Ok(Box::new(Keyed(*algorithm, Scheme::of(*algorithm)?, key.clone())))
        },
        verifier_factory: |algorithm, key| {
            if key.family() == algorithm.family() {
                Ok(Box::new(Keyed(*algorithm, Scheme::of(*algorithm)?, key.clone())))
            } else {
                Err(ErrorKind::InvalidAlgorithm.into())
            }
        },
        // These utilities create JWKs, and Magnetar only reads JWKs.
        key_utils: KeyUtils::new_unimplemented(),
    };
    // The call fails only if a provider is already installed.
    let _ = RING.install_default();
}

#[derive(Clone, Copy)]
pub(super) enum Scheme {
    Hmac(hmac::Algorithm),
    Rsa(&'static dyn kinds::RsaEncoding, &'static kinds::RsaParameters),
    Ecdsa(&'static kinds::EcdsaSigningAlgorithm, &'static kinds::EcdsaVerificationAlgorithm),
}

impl Scheme {
    pub(super) fn of(algorithm: Algorithm) -> JwtResult<Self> {
        Ok(match algorithm {
            Algorithm::HS256 => Self::Hmac(hmac::HMAC_SHA256),
            Algorithm::HS384 => Self::Hmac(hmac::HMAC_SHA384),
            Algorithm::HS512 => Self::Hmac(hmac::HMAC_SHA512),
            Algorithm::RS256 => Self::Rsa(&kinds::RSA_PKCS1_SHA256, &kinds::RSA_PKCS1_2048_8192_SHA256),
            Algorithm::RS384 => Self::Rsa(&kinds::RSA_PKCS1_SHA384, &kinds::RSA_PKCS1_2048_8192_SHA384),
            Algorithm::RS512 => Self::Rsa(&kinds::RSA_PKCS1_SHA512, &kinds::RSA_PKCS1_2048_8192_SHA512),
            Algorithm::ES256 => {
                Self::Ecdsa(&kinds::ECDSA_P256_SHA256_FIXED_SIGNING, &kinds::ECDSA_P256_SHA256_FIXED)
            }
            Algorithm::ES384 => {
                Self::Ecdsa(&kinds::ECDSA_P384_SHA384_FIXED_SIGNING, &kinds::ECDSA_P384_SHA384_FIXED)
            }
            _ => return Err(ErrorKind::InvalidAlgorithm.into()),
        })
    }

    fn sign(self, key: &[u8], message: &[u8]) -> Result<Vec<u8>, Unspecified> {
        let random = SystemRandom::new();
        Ok(match self {
            Self::Hmac(kind) => hmac::sign(&hmac::Key::new(kind, key), message).as_ref().to_vec(),
            Self::Ecdsa(kind, _) => {
                EcdsaKeyPair::from_pkcs8(kind, key, &random)?.sign(&random, message)?.as_ref().to_vec()
            }
            Self::Rsa(kind, _) => {
                let key = RsaKeyPair::from_pkcs8(key).or_else(|_| RsaKeyPair::from_der(key))?;
                let mut signature = vec![0; key.public().modulus_len()];
                key.sign(kind, &random, message, &mut signature)?;
                signature
            }
        })
    }
}

struct Keyed<K>(Algorithm, Scheme, K);

impl Signer<Vec<u8>> for Keyed<EncodingKey> {
    fn try_sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        self.1.sign(self.2.as_bytes(), message).map_err(|_| Error::new())
    }
}

impl Verifier<Vec<u8>> for Keyed<DecodingKey> {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), Error> {
        use DecodingKeyKind::{RsaModulusExponent, SecretOrDer};
        let verified = match (self.1, self.2.kind()) {
            (Scheme::Hmac(kind), SecretOrDer(key)) => {
                hmac::verify(&hmac::Key::new(kind, key), message, signature)
            }
            (Scheme::Ecdsa(_, kind), SecretOrDer(key)) => {
                UnparsedPublicKey::new(kind, key).verify(message, signature)
            }
            (Scheme::Rsa(_, kind), SecretOrDer(key)) => {
                UnparsedPublicKey::new(kind, key).verify(message, signature)
            }
            (Scheme::Rsa(_, kind), RsaModulusExponent { n, e }) => {
                // Some issuers write the modulus with a sign byte.
                let n = n.strip_prefix(&[0]).unwrap_or(n);
                RsaPublicKeyComponents { n, e }.verify(kind, message, signature)
            }
            _ => Err(Unspecified),
        };
        verified.map_err(|_| Error::new())
    }
}

impl JwtSigner for Keyed<EncodingKey> {
    fn algorithm(&self) -> Algorithm {
        self.0
    }
}

impl JwtVerifier for Keyed<DecodingKey> {
    fn algorithm(&self) -> Algorithm {
        self.0
    }
}
