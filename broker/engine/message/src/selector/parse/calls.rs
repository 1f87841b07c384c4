//! Parses the calls of ActiveMQ's functions. A list is no value, and exists only as the first argument of `INLIST`.

use super::{Kind, Parsed, Parser};
use crate::selector::tokens::{self, Token};
use crate::selector::{Dialect, Expression, List, Value, regular};

impl Parser<'_> {
    /// Parses a call if one comes next.
    pub(super) fn call(&mut self) -> Parsed<Option<Expression>> {
        let arguments = if self.take_function("REGEX") {
            self.nested(Self::regex)?
        } else if self.take_function("REPLACE") {
            self.nested(Self::replace)?
        } else if self.take_function("INLIST") {
            self.nested(Self::in_list)?
        } else {
            return Ok(None);
        };
        self.require(")")?;
        Ok(Some(arguments))
    }

    /// Takes a function's name and its opening parenthesis if they come next. The name must be in capitals, as in ActiveMQ.
    fn take_function(&mut self, name: &str) -> bool {
        let is_next = self.dialect == Dialect::Jms
            && matches!(self.tokens[..], [.., (_, Token::Symbol("(")), (_, Token::Word(word))] if word == name);
        if is_next {
            self.tokens.truncate(self.tokens.len() - 2);
        }
        is_next
    }

    fn regex(&mut self) -> Parsed {
        let pattern = self.regular_expression()?;
        self.require(",")?;
        Ok(Expression::Regex(Box::new([pattern, self.or()?])))
    }

    fn replace(&mut self) -> Parsed {
        let text = self.typed(Kind::Text, Self::or)?;
        self.require(",")?;
        let pattern = self.regular_expression()?;
        self.require(",")?;
        Ok(Expression::Replace(Box::new([text, pattern, self.typed(Kind::Text, Self::or)?])))
    }

    fn in_list(&mut self) -> Parsed {
        let list = if self.take_function("MAKELIST") {
            let mut items = vec![self.or()?];
            while self.take(",") {
                items.push(self.or()?);
            }
            List::Items(items)
        } else if self.take_function("SPLIT") {
            self.split()?
        } else {
            return Err(self.expected("MAKELIST or SPLIT"));
        };
        self.require(")")?;
        self.require(",")?;
        Ok(Expression::InList(Box::new(list), Box::new(self.or()?)))
    }

    fn split(&mut self) -> Parsed<List> {
        let text = self.typed(Kind::Text, Self::or)?;
        self.require(",")?;
        let pattern = self.regular_expression()?;
        let limit = if self.take(",") {
            self.typed(Kind::Number, Self::or)?
        } else {
            Expression::Literal(Value::Integer(0))
        };
        Ok(List::Split([text, pattern, limit]))
    }

    /// Parses an argument that is a regular expression. A literal that could never match is refused at once.
    fn regular_expression(&mut self) -> Parsed {
        let at = self.offset();
        let expression = self.or()?;
        if let Expression::Literal(Value::Text(pattern)) = &expression {
            regular::compile(pattern).map_err(|reason| tokens::error(self.text, at, reason))?;
        }
        Ok(expression)
    }
}
