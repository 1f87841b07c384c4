//! Splits a selector into tokens.

use super::{Dialect, SelectorError};

const SYMBOLS: [&str; 13] = ["<>", "<=", ">=", "=", "<", ">", "+", "-", "*", "/", "(", ")", ","];

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Token<'a> {
    /// A keyword or the name of a property.
    Word(&'a str),
    Symbol(&'static str),
    Text(String),
    /// A number has no sign, so the lowest integer needs one more bit.
    Integer(u64),
    Float(f64),
}

/// Returns the error for the byte offset `at`.
pub(super) fn error(selector: &str, at: usize, reason: impl Into<String>) -> SelectorError {
    SelectorError { reason: reason.into(), at: selector[..at].chars().count() + 1 }
}

/// The options that may precede the condition in JMS's dialect.
#[derive(Clone, Copy, Default)]
pub(super) struct Options {
    pub(super) converts_texts: bool,
    /// Whether a name may contain hyphens.
    has_hyphens: bool,
    /// The byte offset of the condition.
    end: usize,
}

impl Options {
    pub(super) fn of(selector: &str, dialect: Dialect) -> Options {
        let mut options = Options::default();
        while dialect == Dialect::Jms
            && let Some((word, _)) = selector[options.end..].split_once(':')
        {
            let negated = word.strip_prefix("no_");
            match negated.unwrap_or(word) {
                "convert_string_expressions" => options.converts_texts = negated.is_none(),
                "hyphenated_props" => options.has_hyphens = negated.is_none(),
                _ => break,
            }
            options.end += word.len() + 1;
        }
        options
    }
}

/// Skips white space, and the comments of JMS's dialect. Two hyphens begin a comment only if a line break follows.
fn skip_blanks(mut rest: &str, dialect: Dialect) -> &str {
    loop {
        rest = rest.trim_start();
        let after_comment = if let Some(comment) = rest.strip_prefix("--") {
            memchr::memchr2(b'\n', b'\r', comment.as_bytes()).map(|end| &comment[end..])
        } else {
            rest.strip_prefix("/*").and_then(|comment| comment.split_once("*/")).map(|(_, after)| after)
        };
        match after_comment.filter(|_| dialect == Dialect::Jms) {
            Some(after) => rest = after,
            None => return rest,
        }
    }
}

/// Returns the tokens of the condition with their byte offsets.
pub(super) fn split(
    selector: &str,
    dialect: Dialect,
    options: Options,
) -> Result<Vec<(usize, Token<'_>)>, SelectorError> {
    let is_in_name = |next: char| {
        next.is_alphanumeric() || matches!(next, '_' | '$') || (next == '-' && options.has_hyphens)
    };
    let mut tokens = Vec::new();
    let mut rest = skip_blanks(&selector[options.end..], dialect);
    while let Some(first) = rest.chars().next() {
        let at = selector.len() - rest.len();
        let is_number =
            rest.strip_prefix('.').unwrap_or(rest).starts_with(|next: char| next.is_ascii_digit());
        let (token, length) = if first == '\'' {
            text(rest).ok_or_else(|| error(selector, at, "the text has no closing quotation mark"))?
        } else if is_number {
            number(rest).ok_or_else(|| error(selector, at, "the number is malformed or too large"))?
        } else if first.is_alphabetic() || matches!(first, '_' | '$') {
            let length = rest.find(|next: char| !is_in_name(next)).unwrap_or(rest.len());
            (Token::Word(&rest[..length]), length)
        } else if let Some(symbol) = SYMBOLS.into_iter().find(|symbol| rest.starts_with(symbol)) {
            (Token::Symbol(symbol), symbol.len())
        } else if first == '%' && dialect == Dialect::Jms {
            (Token::Symbol("%"), 1)
        } else {
            let hint = match first {
                '"' => "; write text in single quotation marks",
                '!' => "; write <> for unequal",
                _ => "",
            };
            return Err(error(selector, at, format!("{first:?} is not allowed{hint}")));
        };
        tokens.push((at, token));
        rest = skip_blanks(&rest[length..], dialect);
    }
    Ok(tokens)
}

/// Reads a quoted text, in which two quotation marks stand for one.
fn text(input: &str) -> Option<(Token<'static>, usize)> {
    let mut text = String::new();
    let mut rest = &input[1..];
    loop {
        let (part, after) = rest.split_once('\'')?;
        text.push_str(part);
        let Some(more) = after.strip_prefix('\'') else {
            return Some((Token::Text(text), input.len() - after.len()));
        };
        text.push('\'');
        rest = more;
    }
}

/// Reads one of Java's numeric literals.
fn number(input: &str) -> Option<(Token<'static>, usize)> {
    let hexadecimal = input.starts_with("0x") || input.starts_with("0X");
    let is_part = |(at, byte): &(usize, u8)| {
        let is_exponent_sign =
            matches!(byte, b'+' | b'-') && !hexadecimal && input[..*at].ends_with(['e', 'E']);
        byte.is_ascii_alphanumeric() || *byte == b'.' || is_exponent_sign
    };
    let length = input.bytes().enumerate().take_while(is_part).count();
    let literal = &input[..length];
    let digits = literal.strip_suffix(['l', 'L']).unwrap_or(literal);
    let token = if hexadecimal {
        Token::Integer(u64::from_str_radix(&digits[2..], 16).ok()?)
    } else if digits.bytes().all(|byte| byte.is_ascii_digit()) {
        Token::Integer(u64::from_str_radix(digits, if digits.starts_with('0') { 8 } else { 10 }).ok()?)
    } else if let Some(single) = literal.strip_suffix(['f', 'F']) {
        Token::Float(single.parse::<f32>().ok().filter(|number| number.is_finite())?.into())
    } else {
        Token::Float(
            literal
                .strip_suffix(['d', 'D'])
                .unwrap_or(literal)
                .parse::<f64>()
                .ok()
                .filter(|number| number.is_finite())?,
        )
    };
    Some((token, length))
}
