//! Derives a role from the subject of a client certificate, with rules in the syntax of Kafka's
//! `ssl.principal.mapping.rules`. No IO.

use std::borrow::Cow;
use std::str::FromStr;
use std::sync::LazyLock;

use magnetar_common::net::tls::Subject;
use regex::{Captures, Regex};

/// One rule, and the comma that follows it.
static SYNTAX: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"^\s*(?:DEFAULT|RULE:((?:\\.|[^\\/])*)/((?:\\.|[^\\/])*)/([LU]?))\s*(?:,|$)")
        .expect("the pattern is valid")
});

/// An escaped ASCII character, or one of Java's POSIX classes.
static ESCAPE: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"\\(?:[pP]\{(Alnum|Alpha|Blank|Digit|Graph|Lower|Print|Punct|Space|Upper|XDigit)\}|[ -~])")
        .expect("the pattern is valid")
});

/// The rules of a broker. Without any, the role is the subject's common name.
#[derive(Clone, Debug, Default)]
pub struct PrincipalRules(Vec<Rule>);

#[derive(Clone, Debug)]
enum Rule {
    WholeSubject,
    Replace { pattern: Regex, replacement: String, case: Option<Case> },
}

#[derive(Clone, Copy, Debug)]
enum Case {
    Lower,
    Upper,
}

#[derive(Debug, thiserror::Error)]
pub enum InvalidRules {
    #[error("expected DEFAULT or RULE:PATTERN/REPLACEMENT/, optionally followed by L or U, at {0:?}")]
    Syntax(String),
    #[error("the pattern is invalid, or uses look-around or backreferences: {0}")]
    Pattern(#[from] regex::Error),
    #[error("the replacement {0:?} refers to a group that its pattern does not have")]
    Group(String),
}

impl FromStr for PrincipalRules {
    type Err = InvalidRules;

    fn from_str(mut text: &str) -> Result<Self, InvalidRules> {
        let mut rules = Vec::new();
        while rules.is_empty() || !text.trim().is_empty() {
            let found = SYNTAX.captures(text).ok_or_else(|| InvalidRules::Syntax(text.to_owned()))?;
            text = &text[found[0].len()..];
            let Some(pattern) = found.get(1) else {
                rules.push(Rule::WholeSubject);
                continue;
            };
            let pattern = Regex::new(&format!("^(?:{})$", with_ascii_classes(pattern.as_str())))?;
            let replacement =
                translate(&found[2], &pattern).ok_or_else(|| InvalidRules::Group(found[2].to_owned()))?;
            let case = match &found[3] {
                "L" => Some(Case::Lower),
                "U" => Some(Case::Upper),
                _ => None,
            };
            rules.push(Rule::Replace { pattern, replacement, case });
        }
        Ok(PrincipalRules(rules))
    }
}

/// Translates Java's named classes of characters, which hold only ASCII.
fn with_ascii_classes(pattern: &str) -> Cow<'_, str> {
    ESCAPE.replace_all(pattern, |found: &Captures<'_>| {
        let letter = &found[0][1..2];
        let name = match (found.get(1), letter) {
            (Some(name), _) => name.as_str().to_lowercase(),
            (None, "w" | "W") => "word".into(),
            (None, "d" | "D") => "digit".into(),
            (None, "s" | "S") => "space".into(),
            _ => return found[0].to_owned(),
        };
        let negation = if letter == letter.to_uppercase() { "^" } else { "" };
        format!("[[:{negation}{name}:]]")
    })
}

/// Translates a replacement from Java's syntax. Returns `None` if it refers to a missing group.
fn translate(replacement: &str, pattern: &Regex) -> Option<String> {
    let mut translated = String::new();
    let mut characters = replacement.chars().peekable();
    while let Some(character) = characters.next() {
        match character {
            '\\' if characters.next_if_eq(&'$').is_some() => translated.push_str("$$"),
            '\\' => translated.push(characters.next()?),
            '$' if characters.next_if_eq(&'{').is_some() => {
                let name = String::from_iter(characters.by_ref().take_while(|next| *next != '}'));
                pattern.capture_names().find(|known| *known == Some(&name))?;
                translated.push_str(&format!("${{{name}}}"));
            }
            '$' => {
                let groups = pattern.captures_len() as u32;
                let mut number = characters.next()?.to_digit(10).filter(|number| *number < groups)?;
                // Java reads further digits only while the group exists.
                while let Some(digit) = characters.peek().and_then(|next| next.to_digit(10))
                    && 10 * number + digit < groups
                {
                    number = 10 * number + digit;
                    characters.next();
                }
                translated.push_str(&format!("${{{number}}}"));
            }
            _ => translated.push(character),
        }
    }
    Some(translated)
}

impl PrincipalRules {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the result of the first rule that matches the whole subject.
    pub fn role_of(&self, subject: &Subject) -> Option<String> {
        if self.is_empty() {
            return subject.common_name();
        }
        let subject = subject.text();
        self.0.iter().find_map(|rule| rule.apply(&subject))
    }
}

impl Rule {
    fn apply(&self, subject: &str) -> Option<String> {
        let Rule::Replace { pattern, replacement, case } = self else { return Some(subject.to_owned()) };
        let mut role = String::new();
        pattern.captures(subject)?.expand(replacement, &mut role);
        Some(match case {
            Some(Case::Lower) => role.to_lowercase(),
            Some(Case::Upper) => role.to_uppercase(),
            None => role,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn role(rules: &str, subject: &str) -> Option<String> {
        rules.parse::<PrincipalRules>().unwrap().role_of(&Subject::parse(subject).unwrap())
    }

    #[test]
    fn the_first_rule_that_matches_the_whole_subject_gives_the_role() {
        let rules = r"RULE:^CN=(.*?),OU=jobs.*$/$1/, RULE:CN=(\w{1,9}),OU=(?<unit>\w+)/$1_at_${unit}/L,RULE:O=(.*)/a\/\$$10/U";
        for (subject, expected) in [
            ("CN=Nightly,OU=jobs,O=corp", Some("Nightly")),
            ("CN=Ann,OU=Sales", Some("ann_at_sales")),
            ("O=corp", Some("A/$CORP0")),
            ("CN=Ann,OU=Sales,O=corp", None),
        ] {
            assert_eq!(role(rules, subject).as_deref(), expected, "{subject}");
        }
        assert_eq!(role("RULE:x/y/,DEFAULT", "CN=a, O=b").as_deref(), Some("CN=a,O=b"));
    }

    #[test]
    fn classes_of_characters_mean_what_they_do_in_java() {
        let rules = r"RULE:CN=([\w-.]+)/$1/,RULE:CN=\p{Alpha}\W.*/other/";
        assert_eq!(role(rules, "CN=a-b.c_1").as_deref(), Some("a-b.c_1"));
        assert_eq!(role(rules, "CN=Jürgen").as_deref(), Some("other"));
    }

    #[test]
    fn rules_that_cannot_work_are_refused() {
        for rules in
            ["", "default", "RULE:a/b", "RULE:a/b/X", "RULE:(?=a)/b/", "RULE:(a)/$2/", "RULE:a/${b}/"]
        {
            assert!(rules.parse::<PrincipalRules>().is_err(), "{rules}");
        }
    }
}
