//! Writes the subject of a certificate as Kafka does, and finds the common name in that text. No IO.

use std::fmt::Write;

use x509_cert::attr::AttributeTypeAndValue;
use x509_cert::der::asn1::Ia5StringRef;
use x509_cert::der::oid::ObjectIdentifier;
use x509_cert::der::oid::db::rfc4519;
use x509_cert::der::{Decode, Encode};
use x509_cert::ext::pkix::name::DirectoryString;
use x509_cert::name::Name;

/// The attributes that RFC 2253 names. All others are written as a number with the encoded value.
const KEYWORDS: [(ObjectIdentifier, &str); 9] = [
    (rfc4519::COMMON_NAME, "CN"),
    (rfc4519::LOCALITY_NAME, "L"),
    (rfc4519::ST, "ST"),
    (rfc4519::ORGANIZATION_NAME, "O"),
    (rfc4519::ORGANIZATIONAL_UNIT_NAME, "OU"),
    (rfc4519::COUNTRY_NAME, "C"),
    (rfc4519::STREET, "STREET"),
    (rfc4519::DOMAIN_COMPONENT, "DC"),
    (rfc4519::UID, "UID"),
];
/// The characters that Java escapes anywhere in a value.
const SPECIAL: &str = ",=+<>#;\"\\";

/// Returns a name in the form of RFC 2253, which starts with the last encoded part.
pub(super) fn text_of(name: &Name) -> String {
    let mut parts = Vec::new();
    for part in name.iter_rdn() {
        parts.push(Vec::from_iter(part.iter().map(attribute_text)).join("+"));
    }
    parts.reverse();
    parts.join(",")
}

fn attribute_text(attribute: &AttributeTypeAndValue) -> String {
    let keyword = KEYWORDS.iter().find(|(oid, _)| *oid == attribute.oid).map(|(_, keyword)| *keyword);
    let encoded = attribute.value.to_der().unwrap_or_default();
    let value = match DirectoryString::try_from(&attribute.value) {
        Ok(value) => Some(String::from(value)),
        Err(_) => Ia5StringRef::from_der(&encoded).ok().map(|value| value.to_string()),
    };
    let mut text = keyword.map_or_else(|| attribute.oid.to_string(), str::to_owned) + "=";
    let Some(value) = value.filter(|_| keyword.is_some()) else {
        text.push('#');
        for byte in encoded {
            write!(text, "{byte:02x}").expect("writing to a string cannot fail");
        }
        return text;
    };
    let inner = value.len() - value.trim_start_matches(' ').len()..value.trim_end_matches(' ').len();
    for (at, character) in value.char_indices() {
        if SPECIAL.contains(character) || !inner.contains(&at) {
            text.push('\\');
        }
        text.push(character);
    }
    text
}

/// The subject of a certificate, in the form of RFC 2253.
pub struct Subject {
    attributes: Vec<Attribute>,
}

#[derive(Default)]
struct Attribute {
    /// The comma or the plus sign before the attribute.
    separator: Option<char>,
    /// The keyword and the value, with their escapes.
    text: String,
}

impl Attribute {
    fn value_of(&self, keyword: &str) -> Option<&str> {
        self.text.strip_prefix(keyword)?.strip_prefix('=')
    }
}

impl Subject {
    /// Splits a subject, which may have spaces after its commas. Returns `None` for any other text.
    pub fn parse(text: &str) -> Option<Subject> {
        let mut attributes = Vec::new();
        let mut current = Attribute::default();
        let mut characters = text.chars();
        while let Some(character) = characters.next() {
            match character {
                '\\' => current.text.extend([character, characters.next()?]),
                ',' | '+' => {
                    let next = Attribute { separator: Some(character), text: String::new() };
                    attributes.push(std::mem::replace(&mut current, next));
                }
                ' ' if current.text.is_empty() => {}
                _ => current.text.push(character),
            }
        }
        attributes.push(current);
        let is_keyword = |name: &str| {
            KEYWORDS.iter().any(|(_, keyword)| *keyword == name) || ObjectIdentifier::new(name).is_ok()
        };
        let is_valid = |part: &Attribute| part.text.split_once('=').is_some_and(|(name, _)| is_keyword(name));
        attributes.iter().all(is_valid).then_some(Subject { attributes })
    }

    /// Returns whether a text is a subject in another tool's notation, such as `/O=Acme/CN=ann` or `cn = ann`.
    pub fn is_misspelt(text: &str) -> bool {
        let is_written_right =
            Subject::parse(text).is_some_and(|one| one.text() == text || one.spaced_text() == text);
        let is_common_name =
            |part: &str| part.split_once('=').is_some_and(|(name, _)| name.trim().eq_ignore_ascii_case("CN"));
        !is_written_right && text.split([',', '/']).any(is_common_name)
    }

    /// Returns the subject as Kafka writes it.
    pub fn text(&self) -> String {
        self.joined("")
    }

    /// Returns the subject as `keytool` prints it, with a space after each comma.
    pub fn spaced_text(&self) -> String {
        self.joined(" ")
    }

    fn joined(&self, after_comma: &str) -> String {
        let mut text = String::new();
        for attribute in &self.attributes {
            text.extend(attribute.separator);
            if attribute.separator == Some(',') {
                text.push_str(after_comma);
            }
            text.push_str(&attribute.text);
        }
        text
    }

    /// Returns the common name that identifies the certificate's holder.
    ///
    /// A subject leads from its holder up to the directory's root (`CN=ann,CN=Users,DC=org`), so the first common name
    /// counts. Some issuers encode it in the opposite order. The root is then first, and the last common name counts.
    pub fn common_name(&self) -> Option<String> {
        let first = self.attributes.first()?;
        let is_root = first.value_of("DC").or(first.value_of("C")).is_some();
        let is_reversed = is_root && self.attributes.last()?.value_of("CN").is_some();
        let mut names = self.attributes.iter().filter_map(|attribute| attribute.value_of("CN"));
        let escaped = if is_reversed { names.next_back() } else { names.next() }?;
        if escaped.starts_with('#') {
            return None;
        }
        let mut name = String::new();
        let mut characters = escaped.chars();
        while let Some(character) = characters.next() {
            name.extend(if character == '\\' { characters.next() } else { Some(character) });
        }
        Some(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subject(name: &str) -> Subject {
        Subject::parse(&text_of(&name.parse().unwrap())).unwrap()
    }

    #[test]
    fn the_most_specific_common_name_is_the_role() {
        for (name, role) in [
            ("CN=ann,CN=Users,DC=corp,DC=org", Some("ann")),
            ("CN=ann,CN=Users", Some("ann")),
            ("DC=org,DC=corp,CN=Users,CN=ann", Some("ann")),
            ("OU=shop,CN=ann,C=DE", Some("ann")),
            (r"OU=shop\,CN=root,CN=Lee\, Ann", Some("Lee, Ann")),
            ("O=corp,C=DE", None),
        ] {
            assert_eq!(subject(name).common_name().as_deref(), role, "{name}");
        }
    }

    #[test]
    fn the_notations_of_other_tools_are_recognised() {
        for text in ["cn=ann,o=Acme", "O = Acme, CN = ann", "/O=Acme/CN=ann", "emailAddress=a@b,CN=ann"] {
            assert!(Subject::is_misspelt(text), "{text}");
        }
        for text in ["ann", "team=a", "CN=ann", "CN=ann, O=Acme", "CN=a/b,O=Acme"] {
            assert!(!Subject::is_misspelt(text), "{text}");
        }
    }

    /// The expected texts are those of Java's `X500Principal.getName`.
    #[test]
    fn a_subject_is_written_as_kafka_writes_it() {
        for (name, expected) in [
            (
                "CN=ann,OU=shop,O=Müller AG,L=Bonn,ST=NRW,C=DE",
                "CN=ann,OU=shop,O=Müller AG,L=Bonn,ST=NRW,C=DE",
            ),
            ("CN=ann+UID=7,DC=corp", "CN=ann+UID=7,DC=corp"),
            (r"CN=\ a=b#c\+d\ ", r"CN=\ a\=b\#c\+d\ "),
            ("1.2.840.113549.1.9.1=#1603614062,CN=ann", "1.2.840.113549.1.9.1=#1603614062,CN=ann"),
        ] {
            assert_eq!(subject(name).text(), expected);
        }
        assert_eq!(subject(r"CN=a\,b,O=c").spaced_text(), r"CN=a\,b, O=c");
        assert!(Subject::parse("ann").is_none() && Subject::parse("team=a").is_none());
    }
}
