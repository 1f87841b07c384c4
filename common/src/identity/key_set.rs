//! Parses JSON Web Key Sets (RFC 7517).

use jsonwebtoken::jwk::{Jwk, PublicKeyUse};
use jsonwebtoken::{AlgorithmFamily, DecodingKey, DecodingKeyKind};
use serde_json::Value;

use super::ConfigError;
use super::keys::Key;
use crate::key_files::{KeyKind, UnsupportedKey};
use crate::reloaded::File;

/// Returns the keys that can verify tokens, or `None` if `set` is not a key set. Other keys are skipped,
/// because providers publish keys of many kinds.
pub(super) fn usable_keys(set: &Value) -> Option<Vec<Key>> {
    Some(set["keys"].as_array()?.iter().filter_map(|jwk| key(jwk).ok()).collect())
}

/// Parses a key set file, and rejects it if every key is unusable. An empty set is valid and revokes all
/// keys.
pub(super) fn parse_file(file: &File) -> Result<Vec<Key>, ConfigError> {
    let set: Value = serde_json::from_str(&file.text()?).unwrap_or_default();
    let keys = usable_keys(&set)
        .ok_or_else(|| ConfigError::new(&file.path, "the file is not a JSON Web Key Set"))?;
    match set["keys"].get(0).map(key) {
        Some(Err(reason)) if keys.is_empty() => Err(ConfigError::new(
            &file.path,
            format!("the file holds no key that can verify tokens: {reason}"),
        )),
        _ => Ok(keys),
    }
}

fn key(value: &Value) -> Result<Key, String> {
    const UNKNOWN: &str = "only RSA and EC public keys for signatures are supported";
    let jwk: Jwk = serde_json::from_value(value.clone()).map_err(|_| UNKNOWN)?;
    let key = DecodingKey::from_jwk(&jwk).map_err(|_| UNKNOWN)?;
    if !matches!(jwk.common.public_key_use, None | Some(PublicKeyUse::Signature)) {
        return Err(UNKNOWN.into());
    }
    let kind = match (key.kind(), key.family(), value["crv"].as_str()) {
        (DecodingKeyKind::RsaModulusExponent { n, .. }, ..) => KeyKind::of_rsa(n),
        (_, AlgorithmFamily::Ec, Some("P-256")) => Ok(KeyKind::P256),
        (_, AlgorithmFamily::Ec, Some("P-384")) => Ok(KeyKind::P384),
        (_, AlgorithmFamily::Ec, Some("P-521")) => Err(UnsupportedKey::Curve("the curve P-521")),
        _ => return Err(UNKNOWN.into()),
    };
    kind.map_err(|reason| reason.to_string())?;
    Ok(Key { id: jwk.common.key_id, key })
}
