//! Parses and evaluates selectors: the subset of SQL92 with which JMS and RocketMQ filter messages. No IO.
//!
//! A missing property is NULL, and logic has three values. A selector selects a message only if it is true. The length
//! and the depth of a selector are limited, and so is the work for one message.

mod evaluate;
mod parse;
pub mod properties;
mod regular;
#[cfg(test)]
mod tests;
mod tokens;

use std::borrow::Cow;

/// Maximum length of a selector in bytes.
pub const LENGTH_MAX: usize = 8 << 10;
/// Maximum nesting of parentheses and prefix operators.
const DEPTH_MAX: usize = 32;
/// Maximum number of different properties in one selector.
const NAMES_MAX: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialect {
    /// Properties have types, and values of different types are unequal. This is ActiveMQ's dialect, which also has `%`,
    /// `+` of texts, functions, comments, and options before the condition.
    Jms,
    /// Every property is text, and takes the type of the value that it meets. This is RocketMQ's dialect, which also
    /// has CONTAINS, STARTSWITH and ENDSWITH.
    Text,
}

/// The value of a property or of a literal.
#[derive(Clone, Debug, PartialEq)]
pub enum Value<'a> {
    Boolean(bool),
    Integer(i64),
    Float(f64),
    Text(Cow<'a, str>),
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid selector: {reason} (at character {at})")]
pub struct SelectorError {
    pub reason: String,
    /// The position of the error, counted from 1.
    pub at: usize,
}

/// A valid selector.
#[derive(Clone, Debug, PartialEq)]
pub struct Selector {
    dialect: Dialect,
    /// Whether a text is converted when it is compared with a number or a boolean, although the dialect is JMS's.
    converts_texts: bool,
    /// The properties that the condition refers to by their index.
    names: Vec<String>,
    /// An empty selector has no condition, and selects every message.
    condition: Option<Expression>,
}

/// A chain of operators is a list and not a tree, so the depth of an expression follows that of its parentheses.
#[derive(Clone, Debug, PartialEq)]
enum Expression {
    Literal(Value<'static>),
    Property(usize),
    Negate(Box<Expression>),
    Arithmetic(Box<Expression>, Vec<(Arithmetic, Expression)>),
    Not(Box<Expression>),
    And(Vec<Expression>),
    Or(Vec<Expression>),
    Compare(Box<Expression>, Comparison, Box<Expression>),
    /// The value, its lower bound and its upper bound.
    Between(Box<[Expression; 3]>),
    /// The texts are sorted.
    In(Box<Expression>, Vec<String>),
    Like(Box<Expression>, Pattern),
    IsNull(Box<Expression>),
    /// The regular expression and the text.
    Regex(Box<[Expression; 2]>),
    /// The text, the regular expression and the replacement.
    Replace(Box<[Expression; 3]>),
    InList(Box<List>, Box<Expression>),
}

#[derive(Clone, Debug, PartialEq)]
enum List {
    Items(Vec<Expression>),
    /// The text, the regular expression and the limit on the pieces.
    Split([Expression; 3]),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Arithmetic {
    Add,
    Subtract,
    Multiply,
    Divide,
    Remainder,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Comparison {
    Equal,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

/// The parts of a pattern between its `%` signs. `None` stands for any one character.
type Pattern = Vec<Vec<Option<char>>>;

impl Selector {
    pub fn parse(text: &str, dialect: Dialect) -> Result<Selector, SelectorError> {
        parse::selector(text, dialect)
    }

    /// Returns whether the selector is true for the message whose properties `lookup` returns. It is called once for
    /// each property in the selector.
    pub fn matches<'a>(&self, lookup: impl FnMut(&str) -> Option<Value<'a>>) -> bool {
        self.matches_counting(lookup, &mut 0)
    }

    /// Works like [`Self::matches`], and adds the work to `steps`. Examining one character is one step.
    pub fn matches_counting<'a>(
        &self,
        lookup: impl FnMut(&str) -> Option<Value<'a>>,
        steps: &mut usize,
    ) -> bool {
        let Some(condition) = &self.condition else { return true };
        let values = Vec::from_iter(self.names.iter().map(String::as_str).map(lookup));
        let evaluation = evaluate::Evaluation::new(self.dialect, self.converts_texts, &values);
        let is_true = evaluation.truth(condition) == Some(true);
        *steps += evaluation.steps();
        is_true
    }
}
