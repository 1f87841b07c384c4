//! Credentials as they travel: in Pulsar's CONNECT, and in the header `Authorization` of HTTP and gRPC.

use std::borrow::Cow;
use std::fmt;
use std::path::PathBuf;

use axum::http::{HeaderMap, HeaderValue, header};
use base64::prelude::{BASE64_STANDARD, Engine};

use super::{ConfigError, tokens};
use crate::reloaded::File;
use crate::text;

/// What a peer sends to prove who it is. Prints without its secret.
#[derive(Clone, Default, PartialEq, Eq)]
pub enum Credentials {
    /// Nothing, or nothing of a known method.
    #[default]
    None,
    /// The client certificate of the connection.
    Certificate,
    /// A JSON Web Token.
    Token(String),
    /// `user:password`.
    Basic(Vec<u8>),
}

impl Credentials {
    /// Of the name of a method and its data, as Pulsar's clients send them.
    pub fn of_method(method: &str, data: &[u8]) -> Self {
        match method {
            "token" => Self::Token(String::from_utf8_lossy(data).trim().to_owned()),
            "basic" => Self::Basic(data.to_vec()),
            "tls" => Self::Certificate,
            _ => Self::None,
        }
    }

    /// The opposite of [`Self::of_method`].
    pub fn method(&self) -> (&'static str, &[u8]) {
        match self {
            Self::None => ("none", &[]),
            Self::Certificate => ("tls", &[]),
            Self::Token(token) => ("token", token.as_bytes()),
            Self::Basic(login) => ("basic", login),
        }
    }

    /// Of a request's headers.
    pub fn of_headers(headers: &HeaderMap) -> Self {
        let Some(value) = headers.get(header::AUTHORIZATION) else { return Self::None };
        let value = String::from_utf8_lossy(value.as_bytes());
        let (scheme, data) = value.split_once(' ').unwrap_or((&value, ""));
        match scheme.to_ascii_lowercase().as_str() {
            "bearer" => Self::Token(data.trim().to_owned()),
            "basic" => Self::Basic(BASE64_STANDARD.decode(data.trim()).unwrap_or_default()),
            _ => Self::None,
        }
    }

    /// The value of `Authorization`, if there is something that a header can carry.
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

/// Where a client has its credentials. Files are read each time, so that a renewed token counts.
#[derive(Clone, Debug, Default)]
pub enum CredentialsFrom {
    /// It has none.
    #[default]
    Nowhere,
    /// In its client certificate.
    Certificate,
    /// A file with a token.
    TokenFile(PathBuf),
    /// A user, and a file with the password.
    PasswordFile(String, PathBuf),
}

impl CredentialsFrom {
    /// Blocks for as long as the file system does.
    pub fn read(&self) -> Result<Credentials, ConfigError> {
        Ok(match self {
            Self::Certificate => Credentials::Certificate,
            Self::Nowhere => Credentials::None,
            Self::TokenFile(path) => {
                let file = File::read(path)?;
                let text = file.text()?;
                let line =
                    text.trim().lines().next().ok_or_else(|| ConfigError::new(path, "holds no token"))?;
                Credentials::Token(tokens::bare(line).to_owned())
            }
            Self::PasswordFile(user, path) => {
                let file = File::read(path)?;
                let text = file.text()?;
                let line = text.lines().next().filter(|line| !line.is_empty());
                let password = line.ok_or_else(|| ConfigError::new(path, "its first line is empty"))?;
                Credentials::Basic(format!("{user}:{password}").into())
            }
        })
    }
}

impl File {
    pub(super) fn text(&self) -> Result<Cow<'_, str>, ConfigError> {
        text::decode(&self.bytes).ok_or_else(|| ConfigError::new(&self.path, "is not text in UTF-8"))
    }
}
