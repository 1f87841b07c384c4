//! Tests key, token and password files in the forms in which users commonly save them.

use super::*;
use crate::key_files::{encode_pem, variants};

const RSA_1024: &str = include_str!("../vectors/rsa-1024.pem");
const P_521: &str = include_str!("../vectors/p-521.pem");
const APR1: &str = "$apr1$abc$SsQgl.SdOUdcfX3IZNT5K.";
const BCRYPT: &str = "$2y$05$abcdefghijklmnopqrstuuKcS.CYWVYVaLiiCKrrc0A5s3mGesJ9O";

fn load_error(bench: &Bench, tokens: TokenConfig) -> String {
    let config = AuthConfig { tokens: Some(tokens), ..AuthConfig::default() };
    bench.load(config).err().expect("the file is refused").to_string()
}

#[tokio::test]
async fn every_public_key_of_a_file_verifies_tokens() {
    let bench = Bench::new();
    let (private, public) = key_pair(Algorithm::ES256);
    let private = bench.file("private", format!("\u{feff}{}", encode_pem("PRIVATE KEY", &private)));
    let token = keys::sign(&private, Algorithm::ES256, &json!({"sub": "orders"})).unwrap();
    for rsa in [RSA_KEY, include_str!("../vectors/rs256-pkcs1.pem")] {
        for bytes in variants(&(encode_pem("PUBLIC KEY", &public) + rsa)) {
            let public_keys = vec![bench.file("public", bytes)];
            let authenticator = bench.of_tokens(TokenConfig { public_keys, ..TokenConfig::default() });
            for token in [&token, RSA_TOKEN] {
                assert_eq!(role(&authenticator, "token", token).await.unwrap(), "orders");
            }
        }
    }
}

#[test]
fn a_public_key_that_cannot_verify_tokens_is_refused_with_the_reason() {
    let bench = Bench::new();
    let (private, p384) = key_pair(Algorithm::ES384);
    for (text, reason) in [
        (RSA_1024.to_owned(), "RSA key of 1024 bits"),
        (format!("{RSA_KEY}{P_521}"), "key 2: an ECDSA key on the curve P-521"),
        (encode_pem("PUBLIC KEY", &p384), "ES384, which is not in --auth-token-algorithms"),
        (encode_pem("PRIVATE KEY", &private), "holds a private key"),
        (RSA_KEY[..100].to_owned(), "key 1 is not valid PEM"),
        (String::new(), "holds no public key"),
    ] {
        let public_keys = vec![bench.file("public", text)];
        let error = load_error(&bench, TokenConfig { public_keys, ..TokenConfig::default() });
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn a_key_set_file_without_a_usable_key_is_refused_with_the_reason() {
    let bench = Bench::new();
    let number = |bytes| BASE64_URL_SAFE_NO_PAD.encode(vec![0xff; bytes]);
    for (key, reason) in [
        (json!({"kty": "RSA", "e": "AQAB", "n": number(128)}), "RSA key of 1024 bits"),
        (json!({"kty": "EC", "crv": "P-521", "x": number(66), "y": number(66)}), "P-521"),
    ] {
        let key_set = Some(bench.file("set", json!({"keys": [key]}).to_string()).display().to_string());
        let error = load_error(&bench, TokenConfig { key_set, ..TokenConfig::default() });
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn an_unsupported_public_key_is_not_accepted_as_a_secret() {
    let bench = Bench::new();
    let base64: String = RSA_1024.lines().filter(|line| !line.starts_with('-')).collect();
    let der = base64::prelude::BASE64_STANDARD.decode(base64).unwrap();
    for bytes in variants(RSA_1024).into_iter().chain([der]) {
        let secrets = vec![bench.file("secret", bytes)];
        assert!(
            load_error(&bench, TokenConfig { secrets, ..TokenConfig::default() }).contains("not a secret")
        );
    }
}

#[test]
fn signing_with_an_encrypted_key_reports_the_encryption() {
    let bench = Bench::new();
    let key = bench.file("private", encode_pem("ENCRYPTED PRIVATE KEY", b"secret"));
    assert!(keys::sign(&key, Algorithm::RS256, &json!({})).unwrap_err().to_string().contains("is encrypted"));
}

#[tokio::test]
async fn a_token_works_with_what_was_copied_along_with_it() {
    let bench = Bench::new();
    let authenticator = bench.of_tokens(bench.keys());
    for form in ["Bearer {}\n", "Authorization: bearer {}\n", "token:{}", "\"{}\"\n", "\n{}\n"] {
        let text = form.replace("{}", RSA_TOKEN);
        assert_eq!(role(&authenticator, "token", &text).await.unwrap(), "orders");
        for bytes in variants(&text) {
            let read = CredentialsFrom::TokenFile(bench.file("token", bytes)).read().unwrap();
            assert_eq!(read, Credentials::Token(RSA_TOKEN.into()), "{form}");
        }
    }
}

#[tokio::test]
async fn a_comment_field_does_not_change_a_password() {
    let bench = Bench::new();
    for bytes in variants(&format!("a:{APR1}:Ann: sales\nb:{BCRYPT}:Bob\n")) {
        let passwords = Some(bench.file("users", bytes));
        let authenticator = bench.load(AuthConfig { passwords, ..AuthConfig::default() }).unwrap();
        for login in ["a:a password of more than sixteen bytes", "b:sesame"] {
            assert_eq!(role(&authenticator, "basic", login).await.unwrap(), login[..1]);
        }
        assert!(role(&authenticator, "basic", "a:wrong").await.is_err());
    }
}

#[test]
fn a_user_who_could_never_log_in_is_refused_with_the_line_number() {
    let bench = Bench::new();
    for line in
        [format!("a:{}", &APR1[..20]), format!("a:{}", BCRYPT.replace("$05$", "$99$")), format!(":{APR1}")]
    {
        let passwords = Some(bench.file("users", format!("# users\n{line}")));
        let error = bench.load(AuthConfig { passwords, ..AuthConfig::default() }).err().expect(&line);
        assert!(error.to_string().contains("line 2"), "{error}");
    }
}
