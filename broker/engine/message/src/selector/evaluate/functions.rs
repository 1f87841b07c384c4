//! Evaluates ActiveMQ's functions and its `+` of texts, by the rules of Java's strings. Each byte that is searched or
//! built is charged as a step, which bounds both the time and the memory.

use std::borrow::Cow;
use std::ops::Range;

use regex_lite::Captures;

use super::Evaluation;
use crate::selector::regular::{self, Compiled};
use crate::selector::{Arithmetic, Expression, List, Value};

/// The work of compiling a regular expression, and that of each byte of it.
const COMPILE_STEPS: usize = 2_048;
const PATTERN_BYTE_STEPS: usize = 64;
/// The work of starting one search.
const SEARCH_STEPS: usize = 32;
/// The characters without which a regular expression matches only itself.
const SPECIAL: [char; 12] = ['\\', '.', '+', '*', '?', '(', ')', '|', '[', '{', '^', '$'];

impl<'a> Evaluation<'a> {
    /// Appends each operand to a text.
    pub(super) fn join(&self, first: &str, rest: &'a [(Arithmetic, Expression)]) -> Option<String> {
        self.spend(first.len())?;
        let mut joined = first.to_owned();
        for (operator, operand) in rest {
            if *operator != Arithmetic::Add {
                return None;
            }
            let text = to_text(self.value(operand)?);
            self.spend(text.len())?;
            joined.push_str(&text);
        }
        Some(joined)
    }

    /// Returns whether an expression matches any part of a value. A missing argument makes that false, as in ActiveMQ.
    pub(super) fn has_match(&self, [pattern, text]: &'a [Expression; 2]) -> Option<bool> {
        let Some((pattern, text)) = self.value(pattern).zip(self.value(text)) else { return Some(false) };
        let compiled = self.compile(&to_text(pattern))?;
        let text = to_text(text);
        self.spend(text.len().saturating_mul(compiled.steps_per_byte))?;
        Some(compiled.regex.is_match(&text))
    }

    pub(super) fn replace(&self, [text, pattern, template]: &'a [Expression; 3]) -> Option<String> {
        let text = self.text(text)?;
        let template = self.text(template)?;
        let mut replaced = String::new();
        let mut copied = 0;
        self.for_each_match(&self.text(pattern)?, &text, |found, groups| {
            replaced.push_str(&text[copied..found.start]);
            copied = found.end;
            self.expand(&template, groups, &mut replaced)
        })?;
        replaced.push_str(&text[copied..]);
        Some(replaced)
    }

    /// Returns whether a list has a value of the same type. A missing value is in no list.
    pub(super) fn is_in_list(&self, list: &'a List, wanted: &'a Expression) -> Option<bool> {
        let wanted = self.value(wanted);
        match list {
            List::Items(items) => {
                for item in items {
                    let item = self.value(item)?;
                    if let Value::Text(text) = &item {
                        self.spend(text.len() / size_of::<u64>())?;
                    }
                    if Some(item) == wanted {
                        return Some(true);
                    }
                }
                Some(false)
            }
            List::Split([text, pattern, limit]) => {
                let text = self.text(text)?;
                let Value::Integer(limit) = self.value(limit)? else { return None };
                let pieces = self.split(&text, &self.text(pattern)?, limit)?;
                let Some(Value::Text(wanted)) = &wanted else { return Some(false) };
                Some(pieces.contains(&&**wanted))
            }
        }
    }

    fn text(&self, expression: &'a Expression) -> Option<Cow<'a, str>> {
        match self.value(expression)? {
            Value::Text(text) => Some(text),
            _ => None,
        }
    }

    fn compile(&self, pattern: &str) -> Option<Compiled> {
        self.spend(COMPILE_STEPS + pattern.len().saturating_mul(PATTERN_BYTE_STEPS))?;
        regular::compile(pattern).ok()
    }

    /// Passes the range and the groups of each match to `visit`. An empty match may follow directly on a longer one.
    fn for_each_match(
        &self,
        pattern: &str,
        text: &str,
        mut visit: impl FnMut(Range<usize>, &Captures<'_>) -> Option<()>,
    ) -> Option<()> {
        let compiled = self.compile(pattern)?;
        let is_literal = !pattern.contains(SPECIAL);
        let mut at = 0;
        while at <= text.len() {
            // Any search may run to the end of the text, but those for a literal together pass over it only once.
            let bytes = if is_literal && at > 0 { pattern.len() } else { text.len() - at };
            self.spend(SEARCH_STEPS + bytes.saturating_mul(compiled.steps_per_byte))?;
            let Some(groups) = compiled.regex.captures_at(text, at) else { break };
            let found = groups.get(0)?;
            visit(found.range(), &groups)?;
            at = found.end();
            if found.is_empty() {
                at += text[at..].chars().next().map_or(1, char::len_utf8);
            }
        }
        Some(())
    }

    /// Splits a text into at most `limit` pieces, if that is positive. A limit of 0 drops the empty pieces at the end.
    fn split<'t>(&self, text: &'t str, pattern: &str, limit: i64) -> Option<Vec<&'t str>> {
        let pieces_max = usize::try_from(limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
        let mut pieces = Vec::new();
        let mut start = 0;
        self.for_each_match(pattern, text, |found, _| {
            // An empty match at the start makes no piece.
            if found.end > 0 && pieces.len() + 1 < pieces_max {
                pieces.push(&text[start..found.start]);
                start = found.end;
            }
            Some(())
        })?;
        pieces.push(&text[start..]);
        if limit == 0 && start > 0 {
            while pieces.pop_if(|last| last.is_empty()).is_some() {}
        }
        Some(pieces)
    }

    /// Appends a replacement, in which `$1` and `${name}` stand for groups, and a backslash escapes the next character.
    fn expand(&self, template: &str, groups: &Captures<'_>, out: &mut String) -> Option<()> {
        self.spend(template.len())?;
        let mut rest = template;
        while let Some(at) = rest.find(['$', '\\']) {
            out.push_str(&rest[..at]);
            let after = &rest[at + 1..];
            let (part, length) = if rest[at..].starts_with('$') {
                group_named_by(after, groups)?
            } else {
                let length = after.chars().next()?.len_utf8();
                (&after[..length], length)
            };
            self.spend(part.len())?;
            out.push_str(part);
            rest = &after[length..];
        }
        out.push_str(rest);
        Some(())
    }
}

/// Returns the text of the group whose name or number starts `reference`, and the length of that start.
fn group_named_by<'t>(reference: &str, groups: &Captures<'t>) -> Option<(&'t str, usize)> {
    if let Some(rest) = reference.strip_prefix('{') {
        let (name, _) = rest.split_once('}')?;
        return Some((groups.name(name).map_or("", |group| group.as_str()), name.len() + 2));
    }
    // A second digit belongs to the number only if there is such a group.
    [2, 1].into_iter().find_map(|length: usize| {
        let digits =
            reference.get(..length).filter(|digits| digits.bytes().all(|byte| byte.is_ascii_digit()))?;
        let number = digits.parse::<usize>().ok().filter(|number| *number < groups.len())?;
        Some((groups.get(number).map_or("", |group| group.as_str()), length))
    })
}

/// Returns a value as Java prints it.
fn to_text(value: Value<'_>) -> Cow<'_, str> {
    match value {
        Value::Text(text) => text,
        Value::Boolean(truth) => truth.to_string().into(),
        Value::Integer(number) => number.to_string().into(),
        Value::Float(number) if number == 0.0 || (1e-3..1e7).contains(&number.abs()) => {
            format!("{number:?}").into()
        }
        Value::Float(number) => {
            let text = format!("{number:E}");
            if text.contains('.') { text.into() } else { text.replace('E', ".0E").into() }
        }
    }
}
