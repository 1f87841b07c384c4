//! Derives the salted verifiers of passwords, and performs the server's side of a SCRAM login (RFC 5802).
//!
//! There is no channel binding. A password is used as it is; Kafka does not normalize it either.

use std::num::NonZeroU32;
use std::ops::RangeInclusive;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use magnetar_common::identity::Rejected;
use magnetar_common::net::Link;
use magnetar_common::random::SharedRandom;
use ring::{digest, hmac, pbkdf2};
use serde::{Deserialize, Serialize};
use subtle::ConstantTimeEq;

use super::login::{Attempt, INVALID_LOGIN};
use super::users::KnownUser;
use crate::access::Access;

/// The iteration counts that Kafka permits.
pub const ITERATIONS: RangeInclusive<u32> = 4_096..=16_384;
/// The iteration count of the verifiers that the broker derives.
pub(super) const DEFAULT_ITERATIONS: u32 = 8_192;
const SALT_BYTES: usize = 24;
const NONCE_CHARS: usize = 26;

const MALFORMED: Rejected = Rejected::Invalid("the SCRAM message is malformed");

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Hash {
    #[serde(rename = "SCRAM-SHA-256")]
    Sha256,
    #[serde(rename = "SCRAM-SHA-512")]
    Sha512,
}

impl Hash {
    pub const ALL: [Hash; 2] = [Hash::Sha256, Hash::Sha512];

    fn mac(self) -> hmac::Algorithm {
        match self {
            Hash::Sha256 => hmac::HMAC_SHA256,
            Hash::Sha512 => hmac::HMAC_SHA512,
        }
    }

    pub fn output_bytes(self) -> usize {
        self.mac().digest_algorithm().output_len()
    }

    pub fn sign(self, key: &[u8], text: &str) -> Vec<u8> {
        hmac::sign(&hmac::Key::new(self.mac(), key), text.as_bytes()).as_ref().to_vec()
    }

    pub fn digest(self, bytes: &[u8]) -> Vec<u8> {
        digest::digest(self.mac().digest_algorithm(), bytes).as_ref().to_vec()
    }

    /// Returns the salted password. This takes milliseconds of CPU time.
    pub fn salt(self, password: &[u8], salt: &[u8], iterations: u32) -> Vec<u8> {
        let derivation = match self {
            Hash::Sha256 => pbkdf2::PBKDF2_HMAC_SHA256,
            Hash::Sha512 => pbkdf2::PBKDF2_HMAC_SHA512,
        };
        let mut salted = vec![0; self.output_bytes()];
        pbkdf2::derive(
            derivation,
            NonZeroU32::new(iterations).unwrap_or(NonZeroU32::MIN),
            salt,
            password,
            &mut salted,
        );
        salted
    }
}

/// Returns the bitwise exclusive or of a key and a signature, which turns a key into its proof and back.
pub fn masked(key: &[u8], signature: &[u8]) -> Vec<u8> {
    key.iter().zip(signature).map(|(key, mask)| key ^ mask).collect()
}

/// The values with which a password can be checked. They are in Base64.
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Verifier {
    pub iterations: u32,
    salt: String,
    stored_key: String,
    server_key: String,
}

fn decoded(text: &str) -> Vec<u8> {
    BASE64_STANDARD.decode(text).unwrap_or_default()
}

pub(super) fn new_salt(random: &SharedRandom) -> Vec<u8> {
    (0..SALT_BYTES / size_of::<u64>()).flat_map(|_| random.next_u64().to_le_bytes()).collect()
}

impl Verifier {
    pub fn of_salted(hash: Hash, salted: &[u8], salt: &[u8], iterations: u32) -> Verifier {
        Verifier {
            iterations,
            salt: BASE64_STANDARD.encode(salt),
            stored_key: BASE64_STANDARD.encode(hash.digest(&hash.sign(salted, "Client Key"))),
            server_key: BASE64_STANDARD.encode(hash.sign(salted, "Server Key")),
        }
    }

    pub(super) fn derive(hash: Hash, password: &[u8], salt: &[u8], iterations: u32) -> Verifier {
        Verifier::of_salted(hash, &hash.salt(password, salt, iterations), salt, iterations)
    }

    pub(super) fn salt(&self) -> Vec<u8> {
        decoded(&self.salt)
    }

    pub(super) fn matches(&self, hash: Hash, password: &[u8]) -> bool {
        let derived = Verifier::derive(hash, password, &self.salt(), self.iterations);
        derived.stored_key.as_bytes().ct_eq(self.stored_key.as_bytes()).into()
    }
}

/// A login that waits for the client's proof.
pub struct Exchange {
    hash: Hash,
    name: String,
    /// The user, if it exists and has a verifier for the hash.
    user: Option<Arc<KnownUser>>,
    verifier: Verifier,
    /// The header of the client's first message, in Base64.
    binding: String,
    nonce: String,
    /// The client's first message without its header.
    greeting: String,
    pub challenge: String,
}

impl Exchange {
    /// Answers a client's first message. An unknown user gets a challenge too, and fails only with its proof.
    pub async fn begin(
        access: &Access,
        hash: Hash,
        message: &[u8],
        link: &Link,
    ) -> Result<Exchange, Rejected> {
        access.check_transport(link)?;
        let message = str::from_utf8(message).map_err(|_| MALFORMED)?;
        let (greeting, name, client_nonce) = parse_greeting(message).ok_or(MALFORMED)?;
        let user = access.stored_user(&name).await?;
        let user = user.filter(|known| known.user.credentials.scram.contains_key(&hash));
        let verifier = match &user {
            Some(known) => known.user.credentials.scram[&hash].clone(),
            None => Verifier {
                iterations: DEFAULT_ITERATIONS,
                salt: BASE64_STANDARD
                    .encode(&hash.sign(access.users.decoy_key(&access.random), &name)[..SALT_BYTES]),
                stored_key: String::new(),
                server_key: String::new(),
            },
        };
        let nonce = format!("{client_nonce}{}", access.random.alphanumeric(NONCE_CHARS));
        Ok(Exchange {
            challenge: format!("r={nonce},s={},i={}", verifier.salt, verifier.iterations),
            binding: BASE64_STANDARD.encode(&message[..message.len() - greeting.len()]),
            greeting: greeting.to_owned(),
            hash,
            name,
            user,
            verifier,
            nonce,
        })
    }

    /// Checks the client's proof. Returns the user, and the last message for the client.
    pub async fn finish(
        self,
        access: &Access,
        message: &[u8],
        link: &Link,
    ) -> Result<(Arc<KnownUser>, String), Rejected> {
        let message = str::from_utf8(message).map_err(|_| MALFORMED)?;
        let signature = self.check_proof(&self.verifier, message);
        // Each proof differs, so only the former password can be told from a guess, and only if it had the same salt.
        let former = self.user.as_ref().and_then(|known| known.former.scram.get(&self.hash));
        let is_stale = former.is_some_and(|former| self.check_proof(former, message).is_some());
        let outcome = self.user.zip(signature);
        let attempt = match outcome {
            Some(_) => Attempt::Right,
            None if is_stale => Attempt::Stale,
            None => Attempt::Guess,
        };
        access.throttle_login(&self.name, link, attempt).await?;
        let (user, signature) = outcome.ok_or(INVALID_LOGIN)?;
        Ok((user, format!("v={}", BASE64_STANDARD.encode(signature))))
    }

    /// Returns the server's signature if the proof is valid.
    fn check_proof(&self, verifier: &Verifier, message: &str) -> Option<Vec<u8>> {
        let (start, proof) = message.rsplit_once(",p=")?;
        let mut attributes = start.split(',');
        let binding = attributes.next()?.strip_prefix("c=")?;
        // Older versions of librdkafka repeat their own nonce before the combined one.
        if binding != self.binding || !attributes.next()?.strip_prefix("r=")?.ends_with(&self.nonce) {
            return None;
        }
        let transcript = format!("{},{},{start}", self.greeting, self.challenge);
        let stored_key = decoded(&verifier.stored_key);
        let client_key = masked(&decoded(proof), &self.hash.sign(&stored_key, &transcript));
        let is_valid: bool = self.hash.digest(&client_key).ct_eq(&stored_key).into();
        is_valid.then(|| self.hash.sign(&decoded(&verifier.server_key), &transcript))
    }
}

/// Returns a first message without its header, the user name in it, and the client's nonce.
fn parse_greeting(message: &str) -> Option<(&str, String, &str)> {
    let rest = message.strip_prefix("n,").or_else(|| message.strip_prefix("y,"))?;
    let (acts_as, greeting) = rest.split_once(',')?;
    let mut attributes = greeting.split(',');
    let name = attributes.next()?.strip_prefix("n=")?;
    let nonce = attributes.next()?.strip_prefix("r=").filter(|nonce| !nonce.is_empty())?;
    if !acts_as.is_empty() && acts_as.strip_prefix("a=") != Some(name) {
        return None;
    }
    Some((greeting, name.replace("=2C", ",").replace("=3D", "="), nonce))
}

#[cfg(test)]
mod tests {
    use super::*;

    // The values are those of the example in RFC 7677, section 3.
    const NONCE: &str = "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
    const SALT: &str = "W22ZaJ0SNY7soEsUEjb6gQ==";
    const PROOF: &str = "dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=";

    fn exchange(password: &[u8], nonce: &str) -> Exchange {
        Exchange {
            hash: Hash::Sha256,
            name: "user".into(),
            user: None,
            verifier: Verifier::derive(Hash::Sha256, password, &decoded(SALT), 4_096),
            binding: "biws".into(),
            nonce: nonce.into(),
            greeting: "n=user,r=rOprNGfwEbeRWgbNEkqO".into(),
            challenge: format!("r={nonce},s={SALT},i=4096"),
        }
    }

    fn check(exchange: Exchange, message: &str) -> Option<Vec<u8>> {
        exchange.check_proof(&exchange.verifier, message)
    }

    #[test]
    fn only_the_proof_of_the_right_password_for_this_login_is_accepted() {
        let message = format!("c=biws,r={NONCE},p={PROOF}");
        let signature = check(exchange(b"pencil", NONCE), &message);
        assert_eq!(signature, Some(decoded("6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=")));
        assert_eq!(check(exchange(b"pen", NONCE), &message), None);
        assert_eq!(check(exchange(b"pencil", "another"), &message), None);
        for forged in [format!("c=biws,r={NONCE},p="), format!("c=eSws,r={NONCE},p={PROOF}"), String::new()] {
            assert_eq!(check(exchange(b"pencil", NONCE), &forged), None);
        }
    }

    #[test]
    fn a_client_cannot_act_as_another_user_or_ask_for_channel_binding() {
        assert_eq!(parse_greeting("n,a=a=2Cb,n=a=2Cb,r=x"), Some(("n=a=2Cb,r=x", "a,b".into(), "x")));
        for message in ["n,a=root,n=ann,r=x", "p=tls-unique,,n=ann,r=x", "n,,n=ann,r=", ""] {
            assert_eq!(parse_greeting(message), None);
        }
    }
}
