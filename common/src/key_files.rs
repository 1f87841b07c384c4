//! Reads PEM files leniently, and decides which public keys the cryptography library supports.
//!
//! TLS and token authentication call this module, which must never know what a key is used for.

use base64::prelude::{BASE64_STANDARD, Engine};
use x509_cert::der::asn1::UintRef;
use x509_cert::der::oid::ObjectIdentifier;
use x509_cert::der::oid::db::rfc5912::{
    ID_EC_PUBLIC_KEY, RSA_ENCRYPTION, SECP_256_R_1, SECP_384_R_1, SECP_521_R_1,
};
use x509_cert::der::oid::db::rfc8410::ID_ED_25519;
use x509_cert::der::{Decode, Encode};
use x509_cert::spki::SubjectPublicKeyInfoRef;

use crate::text;

pub(crate) const ENCRYPTED: &str =
    "the private key is encrypted; decrypt it with `openssl pkey -in FILE -out NEW_FILE`";

/// Returns the file's text in the form that strict PEM parsers expect.
///
/// Such parsers silently skip a block whose `BEGIN` does not start a line. That happens after a byte order
/// mark, with indentation, and when files without a final newline are concatenated.
pub(crate) fn normalize_pem(bytes: &[u8]) -> String {
    let text = text::decode(bytes).unwrap_or_else(|| String::from_utf8_lossy(bytes));
    let text = text.replace('\u{feff}', "").replace("----------BEGIN ", "-----\n-----BEGIN ");
    text.lines().flat_map(|line| [line.trim(), "\n"]).collect()
}

/// Returns whether the PEM text contains an encrypted private key, in PKCS #8 or OpenSSL's traditional
/// format.
pub(crate) fn has_encrypted_key(pem: &str) -> bool {
    pem.contains("-----BEGIN ENCRYPTED PRIVATE KEY-----") || pem.contains("Proc-Type: 4,ENCRYPTED")
}

pub(crate) fn encode_pem(label: &str, der: &[u8]) -> String {
    // 48 bytes encode to the 64 Base64 characters of one PEM line.
    let lines: String = der.chunks(48).map(|line| BASE64_STANDARD.encode(line) + "\n").collect();
    format!("-----BEGIN {label}-----\n{lines}-----END {label}-----\n")
}

/// A kind of public key whose signatures can be verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyKind {
    Rsa,
    P256,
    P384,
    Ed25519,
}

/// A well-formed public key whose signatures cannot be verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum UnsupportedKey {
    #[error("an RSA key of {0} bits is not supported; use 2048 to 4096 bits")]
    RsaBits(usize),
    #[error("an ECDSA key on {0} is not supported; use P-256 or P-384")]
    Curve(&'static str),
    #[error("a key of algorithm {0} is not supported; use RSA or ECDSA")]
    Algorithm(ObjectIdentifier),
}

impl KeyKind {
    pub(crate) fn of(key: &SubjectPublicKeyInfoRef<'_>) -> Result<Self, UnsupportedKey> {
        match key.algorithm.oid {
            RSA_ENCRYPTION => {
                Self::of_rsa(rsa_modulus(key.subject_public_key.raw_bytes()).unwrap_or_default())
            }
            ID_EC_PUBLIC_KEY => match key.algorithm.parameters_oid() {
                Ok(SECP_256_R_1) => Ok(Self::P256),
                Ok(SECP_384_R_1) => Ok(Self::P384),
                Ok(SECP_521_R_1) => Err(UnsupportedKey::Curve("the curve P-521")),
                Ok(_) => Err(UnsupportedKey::Curve("this curve")),
                Err(_) => Err(UnsupportedKey::Curve("a curve with explicit parameters")),
            },
            ID_ED_25519 => Ok(Self::Ed25519),
            other => Err(UnsupportedKey::Algorithm(other)),
        }
    }

    /// Checks that the size of an RSA key is supported. `modulus` is big-endian. Keys of up to 8192 bits can
    /// verify, but only keys of up to 4096 bits can sign.
    pub(crate) fn of_rsa(modulus: &[u8]) -> Result<Self, UnsupportedKey> {
        let first = modulus.iter().position(|byte| *byte != 0);
        let bits = first.map_or(0, |at| (modulus.len() - at) * 8 - modulus[at].leading_zeros() as usize);
        // The library rounds the length up to whole bytes before it applies its minimum.
        if (256..=1024).contains(&bits.div_ceil(8)) {
            Ok(Self::Rsa)
        } else {
            Err(UnsupportedKey::RsaBits(bits))
        }
    }
}

/// Returns the modulus of a PKCS #1 public key.
pub(crate) fn rsa_modulus(der: &[u8]) -> Option<&[u8]> {
    match Vec::<UintRef<'_>>::from_der(der).ok()?[..] {
        [modulus, _exponent] => Some(modulus.as_bytes()),
        _ => None,
    }
}

/// Returns the reason why a certificate's key is unsupported, if it is. Returns `None` for a certificate that
/// cannot be parsed, which the TLS library then reports.
pub(crate) fn unsupported_key_of(certificate: &[u8]) -> Option<UnsupportedKey> {
    let certificate = x509_cert::Certificate::from_der(certificate).ok()?;
    let key = certificate.tbs_certificate().subject_public_key_info().to_der().ok()?;
    KeyKind::of(&SubjectPublicKeyInfoRef::from_der(&key).ok()?).err()
}

/// Returns `text` in the various encodings and layouts in which editors, shells and templates save it.
#[cfg(test)]
pub(crate) fn variants(text: &str) -> Vec<Vec<u8>> {
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    vec![
        text.into(),
        text.trim_end().into(),
        text.lines().flat_map(|line| ["  ", line, " \n"]).collect::<String>().into(),
        windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        windows.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        windows.into(),
    ]
}
