//! Keeps credentials out of the errors that an object store returns.

use magnetar_common::text::printable;

/// Maximum length of an error, which includes the body of the store's response.
const ERROR_BYTES_MAX: usize = 400;

/// The credentials of a store, which some servers repeat in their errors.
#[derive(Default)]
pub(super) struct Secrets(Vec<String>);

impl Secrets {
    pub(super) fn add(&mut self, secret: &str) {
        if !secret.is_empty() {
            self.0.push(secret.to_owned());
        }
    }

    /// Hides the secrets in a text. The details of an XML error are dropped, because they may quote a platform's token.
    pub(super) fn hidden(&self, text: &str) -> String {
        let element =
            |name: &str| text.split_once(&format!("<{name}>"))?.1.split_once('<').map(|(content, _)| content);
        let start = text.split('<').next().unwrap_or(text).trim_end();
        let text = Vec::from_iter([Some(start), element("Code"), element("Message")].into_iter().flatten())
            .join(" ");
        let text = printable(&self.0.iter().fold(text, |text, secret| text.replace(secret, "(hidden)")));
        text[..text.floor_char_boundary(ERROR_BYTES_MAX)].to_owned()
    }
}
