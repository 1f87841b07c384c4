//! Implements `$apr1$`, the MD5-based hash that `htpasswd` writes by default and Pulsar's password files use.
//! No maintained crate provides it.

use md5::{Digest, Md5};

pub(super) const PREFIX: &str = "$apr1$";
pub(super) const HASH_BYTES: usize = 22;
const ALPHABET: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
/// The order in which the digest's bytes are encoded, least significant first.
const ORDER: [usize; 16] = [12, 6, 0, 13, 7, 1, 14, 8, 2, 15, 9, 3, 5, 10, 4, 11];

/// Computes the encoded hash of a password, which is the part that follows `$apr1$SALT$`.
pub(super) fn hash(password: &[u8], salt: &[u8]) -> [u8; HASH_BYTES] {
    let alternate = Md5::digest([password, salt, password].concat());
    let mut first = [password, PREFIX.as_bytes(), salt].concat();
    first.extend(alternate.iter().cycle().take(password.len()));
    let mut length = password.len();
    while length > 0 {
        first.push(if length % 2 == 1 { 0 } else { password[0] });
        length /= 2;
    }
    let mut digest = Md5::digest(first);
    for round in 0..1000 {
        let (front, back) = if round % 2 == 1 { (password, &digest[..]) } else { (&digest[..], password) };
        let unless = |divisor: u32, part| if round % divisor == 0 { &[][..] } else { part };
        digest = Md5::digest([front, unless(3, salt), unless(7, password), back].concat());
    }
    let bits = u128::from_le_bytes(ORDER.map(|at| digest[at]));
    std::array::from_fn(|letter| ALPHABET[(bits >> (6 * letter)) as usize % 64])
}
