//! Rewrites a Protobuf file of an edition as proto2, which the compiler knows and which has the same wire format. No IO.
//!
//! An edition has features in place of labels and of the option `packed`. Only two of them matter to a reader: a field
//! that is `LEGACY_REQUIRED` becomes `required`, and the `DELIMITED` encoding of messages is refused.

use std::sync::LazyLock;

use regex::Regex;

/// A comment, a string, a word or a sign.
static TOKEN: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r#"//[^\n]*|(?s:/\*.*?\*/)|"(?:\\.|[^"\\\n])*"|'(?:\\.|[^'\\\n])*'|[A-Za-z0-9_.]+|\S"#)
        .expect("the pattern is valid")
});
const EDITIONS: [&str; 2] = ["2023", "2024"];
/// The words with which a statement in a message begins, unless it is a field without a label.
const KEYWORDS: [&str; 8] =
    ["message", "enum", "oneof", "extend", "extensions", "option", "reserved", "repeated"];

pub(super) struct Rewritten {
    /// The file as proto2. Its lines keep their numbers.
    pub(super) text: String,
    /// The edition, and each statement with a feature or a visibility. The text has lost those.
    pub(super) dropped: Vec<String>,
}

#[derive(Clone, Copy)]
struct Token<'a> {
    text: &'a str,
    start: usize,
}

struct Rewriter<'a> {
    source: &'a str,
    /// The end of the part of `source` that `out` covers.
    copied: usize,
    out: Rewritten,
    /// The keywords of the blocks around the current statement.
    blocks: Vec<&'a str>,
}

/// Returns `None` for a file that has no edition.
pub(super) fn rewrite(source: &str) -> Result<Option<Rewritten>, String> {
    let tokens = TOKEN.find_iter(source).map(|found| Token { text: found.as_str(), start: found.start() });
    let mut tokens =
        tokens.filter(|token| !token.text.starts_with("//") && !token.text.starts_with("/*")).peekable();
    if tokens.peek().is_none_or(|first| first.text != "edition") {
        return Ok(None);
    }
    let out = Rewritten { text: String::new(), dropped: Vec::new() };
    let mut rewriter = Rewriter { source, copied: 0, out, blocks: Vec::new() };
    let mut statement = Vec::<Token<'_>>::new();
    // The brackets that are open within the statement. Those of an option's value are not blocks.
    let mut depth = 0_usize;
    for token in tokens {
        let is_option = statement.first().is_some_and(|first| first.text == "option");
        statement.push(token);
        match token.text {
            "[" => depth += 1,
            "{" if depth > 0 || is_option => depth += 1,
            "]" | "}" if depth > 0 => depth -= 1,
            ";" | "{" | "}" if depth == 0 => rewriter.on_statement(&std::mem::take(&mut statement))?,
            _ => {}
        }
    }
    rewriter.out.text.push_str(&source[rewriter.copied..]);
    Ok(Some(rewriter.out))
}

fn is_feature(token: &Token<'_>) -> bool {
    token.text == "features" || token.text.starts_with("features.")
}

fn has_word(tokens: &[Token<'_>], word: &str) -> bool {
    tokens.iter().any(|token| token.text == word)
}

/// Splits the options between the square brackets of a statement. Each comes with the comma or the bracket after it.
fn options_of<'t, 'a>(statement: &'t [Token<'a>]) -> Option<(Token<'a>, Vec<&'t [Token<'a>]>)> {
    let open = statement.iter().position(|token| token.text == "[")?;
    let mut depth = 0;
    let is_end = |token: &Token<'_>| {
        match token.text {
            "[" | "{" => depth += 1,
            "]" | "}" => depth -= 1,
            _ => {}
        }
        token.text == "," && depth == 0
    };
    Some((statement[open], statement[open + 1..statement.len() - 1].split_inclusive(is_end).collect()))
}

impl<'a> Rewriter<'a> {
    /// Replaces a run of tokens that follows all earlier replacements.
    fn replace(&mut self, tokens: &[Token<'_>], new: &str) {
        let (Some(first), Some(last)) = (tokens.first(), tokens.last()) else { return };
        let end = last.start + last.text.len();
        self.out.text.push_str(&self.source[self.copied..first.start]);
        self.out.text.push_str(new);
        self.out.text.extend(self.source[first.start..end].matches('\n'));
        self.copied = end;
    }

    fn note_dropped(&mut self, statement: &[Token<'_>]) {
        self.out.dropped.push(Vec::from_iter(statement.iter().map(|token| token.text)).join(" "));
    }

    fn on_statement(&mut self, statement: &[Token<'a>]) -> Result<(), String> {
        let words = Vec::from_iter(statement.iter().map(|token| token.text));
        match words[..] {
            [.., "}"] => _ = self.blocks.pop(),
            ["export" | "local", keyword @ ("message" | "enum"), _, "{"] => {
                self.note_dropped(statement);
                self.replace(&statement[..1], "");
                self.blocks.push(keyword);
            }
            [keyword, .., "{"] => self.blocks.push(keyword),
            ["edition", "=", edition, ";"] if self.blocks.is_empty() => {
                if !EDITIONS.contains(&edition.trim_matches(['"', '\''])) {
                    return Err(format!("edition {edition} is not supported; use {}", EDITIONS.join(" or ")));
                }
                self.note_dropped(statement);
                self.replace(statement, "syntax = \"proto2\";");
            }
            // These files only declare the features of one language.
            ["import", .., file, ";"]
                if file.contains("google/protobuf/") && file.contains("_features.proto") =>
            {
                self.replace(statement, "");
            }
            ["import", "option", ..] => self.replace(&statement[1..2], ""),
            ["option", ..] if is_feature(&statement[1]) => {
                check_encoding(statement)?;
                self.note_dropped(statement);
                self.replace(statement, "");
            }
            ["option", ..] | [";"] => {}
            ["reserved", ..] => {
                for name in statement[1..]
                    .iter()
                    .filter(|_| !words[1].starts_with(|first: char| first.is_ascii_digit() || first == '-'))
                {
                    if name.text.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_') {
                        self.replace(&[*name], &format!("{:?}", name.text));
                    }
                }
            }
            _ => self.on_field(statement)?,
        }
        Ok(())
    }

    /// Handles a field, or another statement that may have options in square brackets.
    fn on_field(&mut self, statement: &[Token<'a>]) -> Result<(), String> {
        let first = statement[0];
        let options = options_of(statement);
        let features =
            options.iter().flat_map(|(_, options)| options).filter(|option| is_feature(&option[0]));
        let features = Vec::from_iter(features.flat_map(|option| option.iter().copied()));
        check_encoding(&features)?;
        let is_map = first.text == "map" && statement[1].text == "<";
        if matches!(self.blocks.last(), Some(&"message" | &"extend"))
            && !KEYWORDS.contains(&first.text)
            && !is_map
        {
            let label = if has_word(&features, "LEGACY_REQUIRED") { "required" } else { "optional" };
            self.replace(&[first], &format!("{label} {}", first.text));
        }
        let Some((bracket, options)) = options.filter(|_| !features.is_empty()) else { return Ok(()) };
        self.note_dropped(statement);
        let mut kept = Vec::new();
        for option in options.iter().filter(|option| !is_feature(&option[0])) {
            kept.push(self.source[option[0].start..option[option.len() - 1].start].to_owned());
        }
        let list = if kept.is_empty() { String::new() } else { format!("[{}]", kept.join(", ")) };
        self.replace(&[bracket, statement[statement.len() - 2]], &list);
        Ok(())
    }
}

fn check_encoding(features: &[Token<'_>]) -> Result<(), String> {
    if has_word(features, "DELIMITED") {
        return Err("the message encoding DELIMITED is not supported".into());
    }
    Ok(())
}
