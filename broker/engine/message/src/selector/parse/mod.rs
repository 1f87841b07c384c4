//! Parses a selector by recursive descent. The functions follow the operators, from the loosest to the tightest.

mod calls;

use super::tokens::{self, Options, Token};
use super::{
    Arithmetic, Comparison, DEPTH_MAX, Dialect, Expression, LENGTH_MAX, NAMES_MAX, Pattern, Selector,
    SelectorError, Value,
};

const KEYWORDS: [&str; 11] =
    ["AND", "BETWEEN", "ESCAPE", "FALSE", "IN", "IS", "LIKE", "NOT", "NULL", "OR", "TRUE"];

type Parsed<T = Expression> = Result<T, SelectorError>;

/// The type of an expression, as far as the selector alone shows it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Condition,
    Number,
    Text,
    /// The result of `+` in JMS's dialect, which joins texts if its first operand is one.
    NumberOrText,
}

impl Kind {
    fn fits(self, wanted: Kind) -> bool {
        let kinds = [self, wanted];
        self == wanted || (kinds.contains(&Kind::NumberOrText) && !kinds.contains(&Kind::Condition))
    }
}

/// Returns whether the operands that `+` adds to this one may be joined to a text.
fn may_join(first: &Expression, dialect: Dialect) -> bool {
    dialect == Dialect::Jms && kind_of(first, dialect).is_none_or(|kind| kind.fits(Kind::Text))
}

fn kind_of(expression: &Expression, dialect: Dialect) -> Option<Kind> {
    Some(match expression {
        Expression::Property(_) => return None,
        Expression::Literal(Value::Text(_)) | Expression::Replace(_) => Kind::Text,
        Expression::Arithmetic(first, rest)
            if rest.iter().all(|(operator, _)| *operator == Arithmetic::Add) && may_join(first, dialect) =>
        {
            Kind::NumberOrText
        }
        Expression::Literal(Value::Integer(_) | Value::Float(_))
        | Expression::Negate(_)
        | Expression::Arithmetic(..) => Kind::Number,
        _ => Kind::Condition,
    })
}

pub(super) fn selector(text: &str, dialect: Dialect) -> Parsed<Selector> {
    if text.len() > LENGTH_MAX {
        return Err(tokens::error(text, 0, format!("it is longer than {LENGTH_MAX} bytes")));
    }
    let options = Options::of(text, dialect);
    let mut tokens = tokens::split(text, dialect, options)?;
    tokens.reverse();
    let mut parser = Parser { text, dialect, tokens, names: Vec::new(), depth: 0 };
    let condition =
        if text.trim().is_empty() { None } else { Some(parser.typed(Kind::Condition, Parser::or)?) };
    if !parser.tokens.is_empty() {
        return Err(parser.expected("an operator"));
    }
    Ok(Selector { dialect, converts_texts: options.converts_texts, names: parser.names, condition })
}

struct Parser<'a> {
    text: &'a str,
    dialect: Dialect,
    /// The remaining tokens, with the next one at the end.
    tokens: Vec<(usize, Token<'a>)>,
    names: Vec<String>,
    depth: usize,
}

impl Parser<'_> {
    fn offset(&self) -> usize {
        self.tokens.last().map_or(self.text.len(), |(at, _)| *at)
    }

    fn expected(&self, what: &str) -> SelectorError {
        tokens::error(self.text, self.offset(), format!("{what} is expected"))
    }

    /// Takes the next token if it is this symbol or keyword.
    fn take(&mut self, wanted: &str) -> bool {
        let is_wanted = |(_, token): &mut (usize, Token<'_>)| matches!(*token, Token::Word(text) | Token::Symbol(text) if text.eq_ignore_ascii_case(wanted));
        self.tokens.pop_if(is_wanted).is_some()
    }

    fn require(&mut self, wanted: &str) -> Parsed<()> {
        if self.take(wanted) { Ok(()) } else { Err(self.expected(wanted)) }
    }

    fn quoted(&mut self) -> Parsed<String> {
        match self.tokens.pop_if(|(_, token)| matches!(token, Token::Text(_))) {
            Some((_, Token::Text(text))) => Ok(text),
            _ => Err(self.expected("a text in single quotation marks")),
        }
    }

    /// Checks the type of an expression that began at `at`.
    fn check(&self, at: usize, wanted: Kind, expression: Expression) -> Parsed {
        if kind_of(&expression, self.dialect).is_none_or(|kind| kind.fits(wanted)) {
            return Ok(expression);
        }
        let what = match wanted {
            Kind::Condition => "a condition",
            Kind::Number => "a number",
            Kind::Text => "a text",
            Kind::NumberOrText => "a number or a text",
        };
        Err(tokens::error(self.text, at, format!("{what} is expected")))
    }

    fn typed(&mut self, wanted: Kind, parse: fn(&mut Self) -> Parsed) -> Parsed {
        let at = self.offset();
        let expression = parse(self)?;
        self.check(at, wanted, expression)
    }

    fn nested(&mut self, parse: impl FnOnce(&mut Self) -> Parsed) -> Parsed {
        if self.depth == DEPTH_MAX {
            return Err(tokens::error(
                self.text,
                self.offset(),
                format!("it is nested more than {DEPTH_MAX} levels deep"),
            ));
        }
        self.depth += 1;
        let expression = parse(self);
        self.depth -= 1;
        expression
    }

    fn or(&mut self) -> Parsed {
        self.joined("OR", Self::and, Expression::Or)
    }

    fn and(&mut self) -> Parsed {
        self.joined("AND", Self::not, Expression::And)
    }

    fn joined(
        &mut self,
        keyword: &str,
        operand: fn(&mut Self) -> Parsed,
        build: fn(Vec<Expression>) -> Expression,
    ) -> Parsed {
        let at = self.offset();
        let first = operand(self)?;
        let mut rest = Vec::new();
        while self.take(keyword) {
            rest.push(self.typed(Kind::Condition, operand)?);
        }
        if rest.is_empty() {
            return Ok(first);
        }
        rest.insert(0, self.check(at, Kind::Condition, first)?);
        Ok(build(rest))
    }

    fn not(&mut self) -> Parsed {
        if self.take("NOT") {
            self.nested(|parser| parser.typed(Kind::Condition, Self::not)).map(negation)
        } else {
            self.test()
        }
    }

    fn test(&mut self) -> Parsed {
        let at = self.offset();
        let left = self.sum()?;
        let is_unequal = self.take("<>");
        if is_unequal || self.take("=") {
            let right = match kind_of(&left, self.dialect) {
                Some(kind) => self.typed(kind, Self::sum)?,
                None => self.sum()?,
            };
            let equal = Expression::Compare(Box::new(left), Comparison::Equal, Box::new(right));
            return Ok(if is_unequal { negation(equal) } else { equal });
        }
        let orders = [
            ("<", Comparison::Less),
            ("<=", Comparison::LessOrEqual),
            (">", Comparison::Greater),
            (">=", Comparison::GreaterOrEqual),
        ];
        if let Some((_, order)) = orders.into_iter().find(|(symbol, _)| self.take(symbol)) {
            let left = self.check(at, Kind::Number, left)?;
            return Ok(Expression::Compare(
                Box::new(left),
                order,
                Box::new(self.typed(Kind::Number, Self::sum)?),
            ));
        }
        let is_null_test = self.take("IS");
        let is_negated = self.take("NOT");
        let test = if is_null_test {
            self.require("NULL")?;
            Expression::IsNull(Box::new(left))
        } else if self.take("BETWEEN") {
            let value = self.check(at, Kind::Number, left)?;
            let low = self.typed(Kind::Number, Self::sum)?;
            self.require("AND")?;
            Expression::Between(Box::new([value, low, self.typed(Kind::Number, Self::sum)?]))
        } else if self.take("IN") {
            Expression::In(Box::new(self.check(at, Kind::Text, left)?), self.list()?)
        } else if self.take("LIKE") {
            Expression::Like(Box::new(self.check(at, Kind::Text, left)?), self.like()?)
        } else if let Some(pattern) = self.short_pattern()? {
            // In RocketMQ these tests are false for a missing property, and not unknown.
            let value = Box::new(self.check(at, Kind::Text, left)?);
            if !matches!(*value, Expression::Property(_) | Expression::Literal(_)) {
                return Err(tokens::error(self.text, at, "a property is expected"));
            }
            let exists = negation(Expression::IsNull(value.clone()));
            let test = Expression::Like(value, pattern);
            return Ok(Expression::And(vec![exists, if is_negated { negation(test) } else { test }]));
        } else if is_negated {
            return Err(self.expected("BETWEEN, IN or LIKE"));
        } else {
            return Ok(left);
        };
        Ok(if is_negated { negation(test) } else { test })
    }

    fn list(&mut self) -> Parsed<Vec<String>> {
        self.require("(")?;
        let mut texts = vec![self.quoted()?];
        while self.take(",") {
            texts.push(self.quoted()?);
        }
        self.require(")")?;
        texts.sort_unstable();
        Ok(texts)
    }

    /// Parses one of RocketMQ's operators that are short forms of LIKE.
    fn short_pattern(&mut self) -> Parsed<Option<Pattern>> {
        let forms = [("CONTAINS", true, true), ("STARTSWITH", false, true), ("ENDSWITH", true, false)];
        let form =
            forms.into_iter().find(|(keyword, ..)| self.dialect == Dialect::Text && self.take(keyword));
        let Some((_, is_open_before, is_open_after)) = form else { return Ok(None) };
        let literal = self.quoted()?.chars().map(Some).collect();
        Ok(Some(
            [is_open_before.then(Vec::new), Some(literal), is_open_after.then(Vec::new)]
                .into_iter()
                .flatten()
                .collect(),
        ))
    }

    fn like(&mut self) -> Parsed<Pattern> {
        let at = self.offset();
        let text = self.quoted()?;
        let mut escape = None;
        if self.take("ESCAPE") {
            let at = self.offset();
            let given = self.quoted()?;
            escape = Some(
                given
                    .parse::<char>()
                    .map_err(|_| tokens::error(self.text, at, "the escape must be one character"))?,
            );
        }
        let mut parts = Vec::new();
        let mut part = Vec::new();
        let mut characters = text.chars();
        while let Some(character) = characters.next() {
            match character {
                _ if Some(character) == escape => {
                    part.push(Some(
                        characters.next().ok_or_else(|| {
                            tokens::error(self.text, at, "the pattern ends with its escape")
                        })?,
                    ));
                }
                '%' => parts.push(std::mem::take(&mut part)),
                '_' => part.push(None),
                _ => part.push(Some(character)),
            }
        }
        parts.push(part);
        Ok(parts)
    }

    fn sum(&mut self) -> Parsed {
        self.chain(&[("+", Arithmetic::Add), ("-", Arithmetic::Subtract)], Self::product)
    }

    fn product(&mut self) -> Parsed {
        self.chain(
            &[("*", Arithmetic::Multiply), ("/", Arithmetic::Divide), ("%", Arithmetic::Remainder)],
            Self::signed,
        )
    }

    fn chain(&mut self, operators: &[(&str, Arithmetic)], operand: fn(&mut Self) -> Parsed) -> Parsed {
        let at = self.offset();
        let first = operand(self)?;
        let mut rest = Vec::new();
        let mut joins = may_join(&first, self.dialect);
        while let Some(&(_, operator)) = operators.iter().find(|(symbol, _)| self.take(symbol)) {
            joins &= operator == Arithmetic::Add;
            rest.push((operator, if joins { operand(self)? } else { self.typed(Kind::Number, operand)? }));
        }
        if rest.is_empty() {
            Ok(first)
        } else if joins {
            Ok(Expression::Arithmetic(Box::new(first), rest))
        } else {
            Ok(Expression::Arithmetic(Box::new(self.check(at, Kind::Number, first)?), rest))
        }
    }

    fn signed(&mut self) -> Parsed {
        let operand = |parser: &mut Self| parser.nested(|parser| parser.typed(Kind::Number, Self::signed));
        if self.take("+") {
            return operand(self);
        }
        if !self.take("-") {
            return self.operand();
        }
        if self.tokens.pop_if(|(_, token)| *token == Token::Integer(i64::MIN.unsigned_abs())).is_some() {
            return Ok(Expression::Literal(Value::Integer(i64::MIN)));
        }
        Ok(Expression::Negate(Box::new(operand(self)?)))
    }

    fn operand(&mut self) -> Parsed {
        if self.take("(") {
            let inner = self.nested(Self::or)?;
            return self.require(")").map(|()| inner);
        }
        if let Some(call) = self.call()? {
            return Ok(call);
        }
        if let Some(truth) =
            [true, false].into_iter().find(|truth| self.take(if *truth { "TRUE" } else { "FALSE" }))
        {
            return Ok(Expression::Literal(Value::Boolean(truth)));
        }
        let at = self.offset();
        let refuse = |reason: &str| Err(tokens::error(self.text, at, reason));
        Ok(Expression::Literal(match self.tokens.pop().map(|(_, token)| token) {
            Some(Token::Text(text)) => Value::Text(text.into()),
            Some(Token::Float(number)) => Value::Float(number),
            Some(Token::Integer(number)) if i64::try_from(number).is_ok() => {
                Value::Integer(number.cast_signed())
            }
            Some(Token::Integer(_)) => return refuse("the number is too large"),
            Some(Token::Word(word)) if word.eq_ignore_ascii_case("NULL") => {
                return refuse("NULL is not a value; write IS NULL");
            }
            Some(Token::Word(name)) if !KEYWORDS.iter().any(|keyword| keyword.eq_ignore_ascii_case(name)) => {
                let index = self.names.iter().position(|known| known == name).unwrap_or(self.names.len());
                if index == NAMES_MAX {
                    return refuse(&format!("it has more than {NAMES_MAX} different properties"));
                }
                self.names.extend((index == self.names.len()).then(|| name.to_owned()));
                return Ok(Expression::Property(index));
            }
            _ => return refuse("a value or the name of a property is expected"),
        }))
    }
}

fn negation(condition: Expression) -> Expression {
    Expression::Not(Box::new(condition))
}
