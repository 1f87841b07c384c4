//! Converts credentials to and from their wire forms: Pulsar's CONNECT command, and the `Authorization`
//! header of HTTP and gRPC.

use std::borrow::Cow;
use std::fmt;
use std::path::PathBuf;

use axum::http::{HeaderMap, HeaderValue, header};
use base64::prelude::{BASE64_STANDARD, Engine};

use super::{ConfigError, tokens};
use crate::reloaded::File;
use crate::text;

/// The credentials that a peer sends to authenticate. The `Debug` output omits the secret.
#[derive(Clone, Default, PartialEq, Eq)]
pub enum Credentials {
    /// No credentials, or credentials for an unknown method.
    #[default]
    None,
    /// The client certificate of the connection.
    Certificate,
    /// A JSON Web Token.
    Token(String),
    /// A login for basic authentication, as `user:password`.
    Basic(Vec<u8>),
}

impl Credentials {
    /// Builds credentials from an authentication method name and its data, as Pulsar clients send them.
    pub fn of_method(method: &str, data: &[u8]) -> Self {
        match method {
            "token" => Self::Token(String::from_utf8_lossy(data).trim().to_owned()),
            "basic" => Self::Basic(data.to_vec()),
            "tls" => Self::Certificate,
            _ => Self::None,
        }
    }

    /// Returns the authentication method name and data to send in a Pulsar CONNECT. The inverse of
    /// [`Self::of_method`].
    pub fn method(&self) -> (&'static str, &[u8]) {
        match self {
            Self::None => ("none", &[]),
            Self::Certificate => ("tls", &[]),
            Self::Token(token) => ("token", token.as_bytes()),
            Self::Basic(login) => ("basic", login),
        }
    }

    /// Extracts the credentials from a request's `Authorization` header.
    pub fn of_headers(headers: &HeaderMap) -> Self {
        let Some(value) = headers.get(header::AUTHORIZATION) else { return Self::None };
        let value = String::from_utf8_lossy(value.as_bytes());
        let (scheme, data) = value.split_once(' ').unwrap_or((&value, ""));
        match scheme.to_ascii_lowercase().as_str() {
            "bearer" => Self::Token(data.trim().to_owned()),
            "basic" => {
                let login = BASE64_STANDARD.decode(data.trim()).unwrap_or_default();
                // Tools that know only passwords send a token as one. Every JSON Web Token starts with these letters.
                let password = login.splitn(2, |byte| *byte == b':').nth(1).unwrap_or_default();
                match password.strip_prefix(b"token:").filter(|token| token.starts_with(b"eyJ")) {
                    Some(token) => Self::of_method("token", token),
                    None => Self::Basic(login),
                }
            }
            _ => Self::None,
        }
    }

    /// Returns the value for an `Authorization` header, or `None` if these credentials cannot be sent in a
    /// header.
    pub fn header(&self) -> Option<HeaderValue> {
        let mut value = HeaderValue::try_from(match self {
            Self::None | Self::Certificate => return None,
            Self::Token(token) => format!("Bearer {token}"),
            Self::Basic(login) => format!("Basic {}", BASE64_STANDARD.encode(login)),
        })
        .ok()?;
        value.set_sensitive(true);
        Some(value)
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.method().0)
    }
}

/// The source of a client's credentials. Files are read on every use, so a renewed token takes effect without
/// a restart.
#[derive(Clone, Debug, Default)]
pub enum CredentialsFrom {
    /// The client has no credentials.
    #[default]
    Nowhere,
    /// The client authenticates with its TLS certificate.
    Certificate,
    /// The path of a file that contains a token.
    TokenFile(PathBuf),
    /// A user name, and the path of a file that contains the password.
    PasswordFile(String, PathBuf),
}

impl CredentialsFrom {
    /// Loads the credentials from their source. Blocks on file IO.
    pub fn read(&self) -> Result<Credentials, ConfigError> {
        Ok(match self {
            Self::Certificate => Credentials::Certificate,
            Self::Nowhere => Credentials::None,
            Self::TokenFile(path) => {
                let file = File::read(path)?;
                let text = file.text()?;
                let line = text
                    .trim()
                    .lines()
                    .next()
                    .ok_or_else(|| ConfigError::new(path, "the file holds no token"))?;
                Credentials::Token(tokens::strip_wrapping(line).to_owned())
            }
            Self::PasswordFile(user, path) => {
                let password = text::password(&File::read(path)?.bytes)
                    .map_err(|error| ConfigError::new(path, error.to_string()))?;
                Credentials::Basic(format!("{user}:{password}").into())
            }
        })
    }
}

impl File {
    pub(super) fn text(&self) -> Result<Cow<'_, str>, ConfigError> {
        text::decode(&self.bytes).ok_or_else(|| ConfigError::new(&self.path, "the file is not UTF-8 text"))
    }
}
