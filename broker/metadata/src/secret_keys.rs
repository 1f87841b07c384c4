//! Encrypts the secrets that brokers store, with keys that only the operator's files hold.
//!
//! ```text
//! sealed:KEY_ID:Base64(nonce | AES-256-GCM of the secret | tag)
//! ```
//!
//! The nonce is a MAC of the purpose and the secret, so storing the same secret again changes nothing.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD_NO_PAD, Engine};
use magnetar_common::text;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;

const PREFIX: &str = "sealed:";
const FILE_BYTES_MIN: usize = 32;
const ID_BYTES: usize = 6;

/// The keys of a broker. Each of them decrypts, and an earlier one is preferred for encrypting.
#[derive(Clone, Default)]
pub struct SecretKeys(Arc<[SecretKey]>);

pub struct SecretKey {
    /// A public name for the key, which follows from it.
    pub id: String,
    cipher: LessSafeKey,
    nonces: hmac::Key,
}

#[derive(Debug, thiserror::Error)]
#[error("cannot use the key in {}: {reason}", path.display())]
pub struct KeyFileError {
    path: PathBuf,
    reason: String,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("a stored secret is damaged, or is encrypted with a key that is not in this broker's --secrets-key")]
pub struct Undecryptable;

impl fmt::Debug for SecretKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter().map(|key| &key.id)).finish()
    }
}

/// Returns whether a stored text is an encrypted secret.
pub fn is_sealed(text: &str) -> bool {
    text.starts_with(PREFIX)
}

impl SecretKeys {
    /// Reads one key from each file. Blocks on file IO.
    pub fn load(paths: &[PathBuf]) -> Result<SecretKeys, KeyFileError> {
        paths.iter().map(|path| SecretKey::load(path)).collect::<Result<_, _>>().map(SecretKeys)
    }

    pub fn iter(&self) -> impl Iterator<Item = &SecretKey> {
        self.0.iter()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Decrypts a secret that was sealed for this purpose.
    pub fn open(&self, purpose: &str, sealed: &str) -> Result<String, Undecryptable> {
        self.iter().find_map(|key| key.open(purpose, sealed)).ok_or(Undecryptable)
    }
}

impl SecretKey {
    fn load(path: &Path) -> Result<SecretKey, KeyFileError> {
        let error = |reason: String| KeyFileError { path: path.to_owned(), reason };
        let bytes = std::fs::read(path).map_err(|source| error(source.to_string()))?;
        // An editor that changes the encoding or the final newline of a text must not change the key.
        let material = text::decode(&bytes).map_or_else(|| bytes.clone(), |text| text.trim().into());
        if material.len() < FILE_BYTES_MIN {
            let advice = "write one with `openssl rand -base64 32`";
            return Err(error(format!("a key must have at least {FILE_BYTES_MIN} bytes; {advice}")));
        }
        let root = hmac::Key::new(hmac::HMAC_SHA256, &material);
        let derive = |purpose: &str| hmac::sign(&root, purpose.as_bytes());
        let cipher = UnboundKey::new(&AES_256_GCM, derive("cipher").as_ref()).expect("both have 256 bits");
        Ok(SecretKey {
            id: text::hex(&derive("id").as_ref()[..ID_BYTES]).replace(' ', ""),
            cipher: LessSafeKey::new(cipher),
            nonces: hmac::Key::new(hmac::HMAC_SHA256, derive("nonces").as_ref()),
        })
    }

    /// Encrypts a secret. It can be decrypted only for the same purpose, which contains no zero byte.
    pub fn seal(&self, purpose: &str, secret: &str) -> String {
        let mac = hmac::sign(&self.nonces, format!("{purpose}\0{secret}").as_bytes());
        let nonce = *mac.as_ref().first_chunk::<NONCE_LEN>().expect("a MAC is longer than a nonce");
        let mut encrypted = secret.as_bytes().to_vec();
        self.cipher
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(purpose), &mut encrypted)
            .expect("a secret is far below the cipher's limit");
        format!("{PREFIX}{}:{}", self.id, BASE64_STANDARD_NO_PAD.encode([&nonce[..], &encrypted].concat()))
    }

    fn open(&self, purpose: &str, sealed: &str) -> Option<String> {
        let encoded = sealed.strip_prefix(PREFIX)?.strip_prefix(&self.id)?.strip_prefix(':')?;
        let mut bytes = BASE64_STANDARD_NO_PAD.decode(encoded).ok()?;
        let (nonce, encrypted) = bytes.split_first_chunk_mut::<NONCE_LEN>()?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let secret = self.cipher.open_in_place(nonce, Aad::from(purpose), encrypted).ok()?;
        String::from_utf8(secret.to_vec()).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "0123456789abcdef0123456789abcdef";

    fn keys(contents: &[&str]) -> Result<SecretKeys, KeyFileError> {
        let folder = tempfile::tempdir().unwrap();
        let mut paths = Vec::new();
        for (number, content) in contents.iter().enumerate() {
            paths.push(folder.path().join(number.to_string()));
            std::fs::write(&paths[number], content).unwrap();
        }
        SecretKeys::load(&paths)
    }

    #[test]
    fn a_secret_opens_only_with_its_key_and_for_its_purpose() {
        let sealed = keys(&[KEY]).unwrap().iter().next().unwrap().seal("door", "open sesame");
        let other = KEY.to_uppercase();
        let both = keys(&[&other, &format!("\u{feff}{KEY}\r\n")]).unwrap();
        assert_eq!(both.open("door", &sealed).as_deref(), Ok("open sesame"));
        assert_eq!(both.open("window", &sealed), Err(Undecryptable));
        assert_eq!(both.open("door", &sealed[..sealed.len() - 2]), Err(Undecryptable));
        assert_eq!(keys(&[&other]).unwrap().open("door", &sealed), Err(Undecryptable));
        assert!(keys(&[&format!("{}\n", &KEY[1..])]).is_err());
    }
}
