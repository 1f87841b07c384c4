//! Evaluates a selector's expression. `None` stands for NULL and for unknown.

mod functions;

use std::borrow::Cow;
use std::cell::Cell;
use std::cmp::Ordering;

use super::{Arithmetic, Comparison, Dialect, Expression, Pattern, Value};

/// Maximum number of characters that are examined for one message. Any further test of a text is unknown.
const STEPS_MAX: usize = 1 << 20;
/// Number of characters that can be examined in the time that one condition takes.
const CONDITION_STEPS: usize = 8;
/// Maximum length of a text that is converted to a number.
const NUMBER_BYTES_MAX: usize = 64;

pub(super) struct Evaluation<'a> {
    dialect: Dialect,
    converts_texts: bool,
    properties: &'a [Option<Value<'a>>],
    steps_left: Cell<usize>,
    /// Number of conditions that have been evaluated.
    conditions: Cell<usize>,
}

impl<'a> Evaluation<'a> {
    pub(super) fn new(dialect: Dialect, converts_texts: bool, properties: &'a [Option<Value<'a>>]) -> Self {
        Evaluation {
            dialect,
            converts_texts,
            properties,
            steps_left: Cell::new(STEPS_MAX),
            conditions: Cell::new(0),
        }
    }

    /// Returns the work that has been done.
    pub(super) fn steps(&self) -> usize {
        STEPS_MAX - self.steps_left.get() + CONDITION_STEPS * self.conditions.get()
    }

    fn spend(&self, steps: usize) -> Option<()> {
        let left = self.steps_left.get().checked_sub(steps);
        self.steps_left.set(left.unwrap_or(0));
        left.map(drop)
    }

    /// Returns the result of a test on values of the wrong types.
    fn mismatch(&self) -> Option<bool> {
        (self.dialect == Dialect::Jms).then_some(false)
    }

    pub(super) fn truth(&self, expression: &'a Expression) -> Option<bool> {
        self.conditions.set(self.conditions.get() + 1);
        match expression {
            Expression::Not(condition) => self.truth(condition).map(|truth| !truth),
            Expression::And(conditions) => {
                decided_by(false, conditions.iter().map(|condition| self.truth(condition)))
            }
            Expression::Or(conditions) => {
                decided_by(true, conditions.iter().map(|condition| self.truth(condition)))
            }
            Expression::Compare(left, comparison, right) => {
                self.compare(self.value(left), *comparison, self.value(right))
            }
            Expression::Between(parts) => {
                let [value, low, high] = parts.each_ref().map(|part| self.value(part));
                let below = self.compare(value.clone(), Comparison::GreaterOrEqual, low);
                decided_by(false, [below, self.compare(value, Comparison::LessOrEqual, high)].into_iter())
            }
            Expression::In(value, texts) => match self.value(value)? {
                Value::Text(text) => {
                    Some(texts.binary_search_by(|listed| listed.as_str().cmp(&text)).is_ok())
                }
                _ => None,
            },
            Expression::Like(value, pattern) => match self.value(value)? {
                Value::Text(text) => self.is_like(&text, pattern),
                _ => self.mismatch(),
            },
            Expression::IsNull(value) => Some(self.value(value).is_none()),
            Expression::Regex(arguments) => self.has_match(arguments),
            Expression::InList(list, wanted) => self.is_in_list(list, wanted),
            Expression::Literal(_)
            | Expression::Replace(_)
            | Expression::Property(_)
            | Expression::Negate(_)
            | Expression::Arithmetic(..) => self.boolean(&self.value(expression)?),
        }
    }

    fn value(&self, expression: &'a Expression) -> Option<Value<'a>> {
        let borrowed = |value: &'a Value<'a>| match value {
            Value::Text(text) => Value::Text(Cow::Borrowed(&**text)),
            other => other.clone(),
        };
        match expression {
            Expression::Literal(value) => Some(borrowed(value)),
            Expression::Property(index) => self.properties[*index].as_ref().map(borrowed),
            Expression::Negate(operand) => {
                calculate(Number::Integer(0), Arithmetic::Subtract, self.number(&self.value(operand)?)?)
                    .map(Value::from)
            }
            Expression::Replace(arguments) => self.replace(arguments).map(|text| Value::Text(text.into())),
            Expression::Arithmetic(first, rest) => {
                let first = self.value(first)?;
                if let (Value::Text(text), Dialect::Jms) = (&first, self.dialect) {
                    return self.join(text, rest).map(|joined| Value::Text(joined.into()));
                }
                let apply = |left, (operator, right): &'a (Arithmetic, Expression)| {
                    calculate(left, *operator, self.number(&self.value(right)?)?)
                };
                rest.iter().try_fold(self.number(&first)?, apply).map(Value::from)
            }
            condition => self.truth(condition).map(Value::Boolean),
        }
    }

    fn number(&self, value: &Value<'_>) -> Option<Number> {
        match value {
            Value::Integer(number) => Some(Number::Integer(*number)),
            Value::Float(number) => Some(Number::Float(*number)),
            Value::Text(text) if self.dialect == Dialect::Text && text.len() <= NUMBER_BYTES_MAX => {
                let float = || text.parse().ok().filter(|number: &f64| number.is_finite()).map(Number::Float);
                text.parse().ok().map(Number::Integer).or_else(float)
            }
            _ => None,
        }
    }

    fn boolean(&self, value: &Value<'_>) -> Option<bool> {
        match value {
            Value::Boolean(truth) => Some(*truth),
            Value::Text(text) if self.dialect == Dialect::Text => [("true", true), ("false", false)]
                .into_iter()
                .find(|(word, _)| text.eq_ignore_ascii_case(word))
                .map(|(_, truth)| truth),
            _ => None,
        }
    }

    fn compare(
        &self,
        left: Option<Value<'_>>,
        comparison: Comparison,
        right: Option<Value<'_>>,
    ) -> Option<bool> {
        let mut left = left?;
        let mut right = right?;
        if self.converts_texts {
            left = converted(&left, &right).unwrap_or(left);
            right = converted(&right, &left).unwrap_or(right);
        }
        if comparison == Comparison::Equal {
            if let (Value::Text(left), Value::Text(right)) = (&left, &right) {
                return self.spend(left.len().min(right.len()) / size_of::<u64>()).map(|()| left == right);
            }
            if let Some((left, right)) = self.boolean(&left).zip(self.boolean(&right)) {
                return Some(left == right);
            }
        }
        let Some((left, right)) = self.number(&left).zip(self.number(&right)) else { return self.mismatch() };
        let order = match (left, right) {
            (Number::Integer(left), Number::Integer(right)) => Some(left.cmp(&right)),
            _ => left.float().partial_cmp(&right.float()),
        };
        Some(order.is_some_and(match comparison {
            Comparison::Equal => Ordering::is_eq,
            Comparison::Less => Ordering::is_lt,
            Comparison::LessOrEqual => Ordering::is_le,
            Comparison::Greater => Ordering::is_gt,
            Comparison::GreaterOrEqual => Ordering::is_ge,
        }))
    }

    /// Matches without backtracking: the first and the last part are anchored, and each other part takes its leftmost place.
    fn is_like(&self, text: &str, pattern: &Pattern) -> Option<bool> {
        let (first, others) = pattern.split_first().expect("a pattern has at least one part");
        let Some(mut rest) = self.after(text, first)? else { return Some(false) };
        let Some((last, middle)) = others.split_last() else { return Some(rest.is_empty()) };
        for part in middle {
            rest = loop {
                if let Some(after) = self.after(rest, part)? {
                    break after;
                }
                let Some(skipped) = rest.chars().next() else { return Some(false) };
                rest = &rest[skipped.len_utf8()..];
            };
        }
        let mut tail = rest.chars().rev();
        Some(
            last.iter()
                .rev()
                .all(|wanted| tail.next().is_some_and(|found| wanted.is_none_or(|wanted| wanted == found))),
        )
    }

    /// Returns the rest of `text` if it starts with `part`. The outer `None` means that the steps are used up.
    fn after<'t>(&self, text: &'t str, part: &[Option<char>]) -> Option<Option<&'t str>> {
        let mut characters = text.chars();
        let matched = part
            .iter()
            .take_while(|wanted| {
                characters.next().is_some_and(|found| wanted.is_none_or(|wanted| wanted == found))
            })
            .count();
        self.spend(matched + 1)?;
        Some((matched == part.len()).then_some(characters.as_str()))
    }
}

/// Converts a text to the type of the value that it is compared with, as ActiveMQ does. `'1.5'` is no whole number.
fn converted<'v>(value: &Value<'_>, other: &Value<'_>) -> Option<Value<'v>> {
    let Value::Text(text) = value else { return None };
    match other {
        Value::Boolean(_) => Some(Value::Boolean(text.eq_ignore_ascii_case("true"))),
        _ if text.len() > NUMBER_BYTES_MAX => None,
        Value::Integer(_) => text.parse().ok().map(Value::Integer),
        Value::Float(_) => text.trim().parse().ok().map(Value::Float),
        Value::Text(_) => None,
    }
}

/// Returns `decisive` if any of the truths is that, and otherwise unknown if any of them is unknown.
fn decided_by(decisive: bool, truths: impl Iterator<Item = Option<bool>>) -> Option<bool> {
    let mut result = Some(!decisive);
    for truth in truths {
        if truth == Some(decisive) {
            return truth;
        }
        result = result.and(truth);
    }
    result
}

#[derive(Clone, Copy)]
enum Number {
    Integer(i64),
    Float(f64),
}

impl Number {
    fn float(self) -> f64 {
        match self {
            Number::Integer(number) => number as f64,
            Number::Float(number) => number,
        }
    }
}

impl From<Number> for Value<'_> {
    fn from(number: Number) -> Self {
        match number {
            Number::Integer(number) => Value::Integer(number),
            Number::Float(number) => Value::Float(number),
        }
    }
}

/// An overflow or a division by zero is unknown. A division keeps its fraction, as it does in the JMS client.
fn calculate(left: Number, operator: Arithmetic, right: Number) -> Option<Number> {
    let float = match (left, operator, right) {
        (Number::Integer(left), Arithmetic::Add, Number::Integer(right)) => {
            return left.checked_add(right).map(Number::Integer);
        }
        (Number::Integer(left), Arithmetic::Subtract, Number::Integer(right)) => {
            return left.checked_sub(right).map(Number::Integer);
        }
        (Number::Integer(left), Arithmetic::Multiply, Number::Integer(right)) => {
            return left.checked_mul(right).map(Number::Integer);
        }
        (_, Arithmetic::Add, _) => left.float() + right.float(),
        (_, Arithmetic::Subtract, _) => left.float() - right.float(),
        (_, Arithmetic::Multiply, _) => left.float() * right.float(),
        (_, Arithmetic::Divide, _) => left.float() / right.float(),
        (_, Arithmetic::Remainder, _) => left.float() % right.float(),
    };
    float.is_finite().then_some(Number::Float(float))
}
