//! Builds and checks the client's messages of a SCRAM login (RFC 5802), without channel binding. This module does no IO.
//!
//! The password is used as it is. Kafka does not normalize it either, although the RFC asks for that.

use base64::prelude::{BASE64_STANDARD, Engine};
pub(super) use magnetar_broker_metadata::access::scram::Hash;
use magnetar_broker_metadata::access::scram::masked;

/// The iteration counts that are accepted. A low count would make the password easy to guess from the proof, and a high
/// one would let the server keep a thread busy. Kafka permits 4,096 to 16,384.
const ITERATIONS: std::ops::RangeInclusive<u32> = 4_096..=100_000;

/// The header of a client that supports no channel binding and acts as itself.
const HEADER: &str = "n,,";

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ScramError {
    #[error("its SCRAM challenge is malformed, or belongs to another login")]
    Challenge,
    #[error("it asks for {0} SCRAM iterations; 4,096 to 100,000 are accepted")]
    Iterations(u32),
    #[error("it could not prove that it knows the user's SCRAM credentials")]
    Signature,
}

/// A login that waits for the server's challenge.
pub(super) struct Login {
    hash: Hash,
    nonce: String,
    /// The first message without its header.
    greeting: String,
}

/// The client's second message, and what is needed to check the server's response to it.
pub(super) struct Proof {
    pub(super) message: String,
    server_signature: Vec<u8>,
}

impl Login {
    /// Starts a login. The nonce must be random and printable, and must have no comma.
    pub(super) fn new(hash: Hash, user: &str, nonce: String) -> Login {
        let user = user.replace('=', "=3D").replace(',', "=2C");
        Login { hash, greeting: format!("n={user},r={nonce}"), nonce }
    }

    pub(super) fn first_message(&self) -> String {
        format!("{HEADER}{}", self.greeting)
    }

    /// Answers the server's challenge. This takes milliseconds of CPU time.
    pub(super) fn prove(&self, challenge: &[u8], password: &[u8]) -> Result<Proof, ScramError> {
        let challenge = str::from_utf8(challenge).map_err(|_| ScramError::Challenge)?;
        let (nonce, salt, iterations) = self.parse(challenge).ok_or(ScramError::Challenge)?;
        if !ITERATIONS.contains(&iterations) {
            return Err(ScramError::Iterations(iterations));
        }
        let hash = self.hash;
        let salted = hash.salt(password, &salt, iterations);
        let start = format!("c={},r={nonce}", BASE64_STANDARD.encode(HEADER));
        let transcript = format!("{},{challenge},{start}", self.greeting);
        let client_key = hash.sign(&salted, "Client Key");
        let proof = masked(&client_key, &hash.sign(&hash.digest(&client_key), &transcript));
        Ok(Proof {
            message: format!("{start},p={}", BASE64_STANDARD.encode(proof)),
            server_signature: hash.sign(&hash.sign(&salted, "Server Key"), &transcript),
        })
    }

    /// Returns the nonce, the salt and the iteration count of a challenge.
    fn parse<'a>(&self, challenge: &'a str) -> Option<(&'a str, Vec<u8>, u32)> {
        let mut attributes = challenge.split(',');
        let mut next = |prefix: &str| attributes.next()?.strip_prefix(prefix);
        let nonce = next("r=").filter(|nonce| nonce.starts_with(&self.nonce))?;
        Some((nonce, BASE64_STANDARD.decode(next("s=")?).ok()?, next("i=")?.parse().ok()?))
    }
}

impl Proof {
    /// Checks the server's last message, which shows that the server has the user's credentials.
    pub(super) fn verify(&self, response: &[u8]) -> Result<(), ScramError> {
        let encoded = response.split(|byte| *byte == b',').next().and_then(|first| first.strip_prefix(b"v="));
        let signature = encoded.and_then(|encoded| BASE64_STANDARD.decode(encoded).ok());
        // The signature is valid for this one login, so the time of the comparison reveals nothing.
        if signature.as_ref() == Some(&self.server_signature) { Ok(()) } else { Err(ScramError::Signature) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // The values are those of the example in RFC 7677, section 3.
    const NONCE: &str = "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
    const SALT: &str = "W22ZaJ0SNY7soEsUEjb6gQ==";

    fn prove(challenge: &str) -> Result<Proof, ScramError> {
        Login::new(Hash::Sha256, "user", "rOprNGfwEbeRWgbNEkqO".into()).prove(challenge.as_bytes(), b"pencil")
    }

    #[test]
    fn a_login_matches_the_standard_and_accepts_only_the_right_signature() {
        let proof = prove(&format!("r={NONCE},s={SALT},i=4096")).unwrap();
        assert_eq!(proof.message, format!("c=biws,r={NONCE},p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ="));
        assert_eq!(proof.verify(b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="), Ok(()));
        for forged in ["v=7rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=", "v=", "e=invalid-proof", ""] {
            assert_eq!(proof.verify(forged.as_bytes()), Err(ScramError::Signature));
        }
    }

    #[test]
    fn a_weak_costly_or_foreign_challenge_gets_no_proof() {
        for count in [1, u32::MAX] {
            assert_eq!(
                prove(&format!("r={NONCE},s={SALT},i={count}")).err(),
                Some(ScramError::Iterations(count))
            );
        }
        for challenge in [format!("r=other,s={SALT},i=4096"), format!("r={NONCE},s=?,i=4096"), String::new()]
        {
            assert_eq!(prove(&challenge).err(), Some(ScramError::Challenge));
        }
    }

    #[test]
    fn a_user_name_cannot_add_attributes() {
        assert_eq!(Login::new(Hash::Sha512, "a,r=b", "n".into()).first_message(), "n,,n=a=2Cr=3Db,r=n");
    }
}
