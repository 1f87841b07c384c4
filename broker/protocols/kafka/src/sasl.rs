//! Parses a client's SASL message into credentials for the broker and the namespace that the client works in.
//! No IO.

use magnetar_broker_metadata::access::scram::Hash;
use magnetar_common::identity::Credentials;
use magnetar_common::topic_name::NamespaceName;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mechanism {
    /// The client sends its credentials in one message.
    Direct(Form),
    Scram(Hash),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    Plain,
    OauthBearer,
}

pub(super) const MECHANISMS: [(&str, Mechanism); 4] = [
    ("PLAIN", Mechanism::Direct(Form::Plain)),
    ("OAUTHBEARER", Mechanism::Direct(Form::OauthBearer)),
    ("SCRAM-SHA-256", Mechanism::Scram(Hash::Sha256)),
    ("SCRAM-SHA-512", Mechanism::Scram(Hash::Sha512)),
];

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct SaslLogin {
    pub(super) credentials: Credentials,
    pub(super) namespace: Option<NamespaceName>,
}

/// The reason why a SASL message cannot be parsed. It never quotes the message, which may contain a password.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum InvalidSaslMessage {
    #[error("the SASL message is not UTF-8")]
    NotUtf8,
    #[error("a SASL PLAIN message must contain a user name and a password")]
    MissingPassword,
    #[error("a SASL OAUTHBEARER message must contain a token")]
    MissingToken,
    #[error("the namespace in the SASL message must have the form tenant/namespace")]
    Namespace,
}

impl Form {
    pub(super) fn read(self, message: &[u8]) -> Result<SaslLogin, InvalidSaslMessage> {
        let message = std::str::from_utf8(message).map_err(|_| InvalidSaslMessage::NotUtf8)?;
        let (credentials, namespace) = match self {
            Form::Plain => plain(message).ok_or(InvalidSaslMessage::MissingPassword)?,
            Form::OauthBearer => {
                let field = |name| message.split('\x01').find_map(|pair: &str| pair.strip_prefix(name));
                let token = field("auth=")
                    .and_then(|value| value.split_once(' '))
                    .ok_or(InvalidSaslMessage::MissingToken)?
                    .1;
                (Credentials::Token(token.trim().into()), field("namespace="))
            }
        };
        // The error does not quote the input, because the client may have put a password in this field.
        let namespace =
            namespace.map(|name| name.parse().map_err(|_| InvalidSaslMessage::Namespace)).transpose()?;
        Ok(SaslLogin { credentials, namespace })
    }
}

/// Parses a SASL PLAIN message. A user name that contains a slash is a namespace, and the password then holds
/// the complete credentials.
fn plain(message: &str) -> Option<(Credentials, Option<&str>)> {
    let (user, password) = message.split_once('\0')?.1.split_once('\0')?;
    let namespace = Some(user).filter(|user| user.contains('/'));
    let credentials = match (password.strip_prefix("token:"), namespace) {
        (Some(token), _) => Credentials::Token(token.trim().into()),
        (None, None) => Credentials::Basic(format!("{user}:{password}").into()),
        (None, Some(_)) if password == "certificate" => Credentials::Certificate,
        (None, Some(_)) => Credentials::Basic(password.into()),
    };
    Some((credentials, namespace))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_method_of_the_broker_can_be_given_with_and_without_a_namespace() {
        let token = Credentials::Token("t".into());
        let login = Credentials::Basic("ada:p:w".into());
        let cases = [
            (Form::Plain, "\0ada\0p:w", &login, None),
            (Form::Plain, "\0shop/eu\0ada:p:w", &login, Some("shop/eu")),
            (Form::Plain, "x\0any\0token:t", &token, None),
            (Form::Plain, "\0shop/eu\0certificate", &Credentials::Certificate, Some("shop/eu")),
            (Form::OauthBearer, "n,,\x01auth=Bearer t\x01namespace=shop/eu\x01\x01", &token, Some("shop/eu")),
        ];
        for (form, message, credentials, namespace) in cases {
            let expected = SaslLogin {
                credentials: credentials.clone(),
                namespace: namespace.map(|name| name.parse().unwrap()),
            };
            assert_eq!(form.read(message.as_bytes()), Ok(expected));
        }
        assert!(
            ["", "\0ada", "\0a/b/c\0token:t"]
                .iter()
                .all(|message| Form::Plain.read(message.as_bytes()).is_err())
        );
    }
}
