//! Defines RabbitMQ's kind of permission: three regular expressions for one role in one namespace. No IO.

use magnetar_broker_topic::accounts::Limit;
use magnetar_common::identity::check_role;
use regex::bytes::{Regex, RegexBuilder};
use serde::{Deserialize, Serialize};

use super::rule::{Operation, Resource};
use crate::records::Record;

const PATTERN_BYTES_MAX: usize = 1_024;
/// Maximum size of a compiled expression and of its cache. It also bounds the time that a match takes for each byte.
const COMPILED_BYTES_MAX: usize = 64 << 10;
/// The memory that is charged for a compiled expression, besides that for each byte of its text.
const COMPILED_BYTES: usize = 8 << 10;
const COMPILED_BYTES_PER_BYTE: usize = 128;
const GRANT_BYTES: usize = 512;

/// A regular expression that may match anywhere in a name, in linear time. As in RabbitMQ, it compares bytes.
#[derive(Clone, Debug)]
pub enum Pattern {
    Everything,
    Nothing,
    Expression(Regex),
}

impl Pattern {
    fn trivial(text: &str) -> Option<Pattern> {
        match text {
            "" | ".*" | "^.*" | "^.*$" | ".+" => Some(Pattern::Everything),
            "^$" => Some(Pattern::Nothing),
            _ => None,
        }
    }

    pub fn new(text: &str) -> Result<Pattern, String> {
        if text.len() > PATTERN_BYTES_MAX {
            return Err(format!("a pattern must not be longer than {PATTERN_BYTES_MAX} bytes"));
        }
        if let Some(trivial) = Pattern::trivial(text) {
            return Ok(trivial);
        }
        let mut builder = RegexBuilder::new(text);
        let built =
            builder.unicode(false).size_limit(COMPILED_BYTES_MAX).dfa_size_limit(COMPILED_BYTES_MAX).build();
        built.map(Pattern::Expression).map_err(|error| {
            let error = error.to_string();
            let cause = error.lines().last().unwrap_or_default().trim_start_matches("error: ");
            format!("the pattern {text:?} cannot be used: {cause}")
        })
    }

    pub fn is_match(&self, name: &str) -> bool {
        match self {
            Pattern::Everything => true,
            Pattern::Nothing => false,
            Pattern::Expression(expression) => expression.is_match(name.as_bytes()),
        }
    }

    pub fn memory_bytes(text: &str) -> usize {
        Pattern::trivial(text).map_or(COMPILED_BYTES + COMPILED_BYTES_PER_BYTE * text.len(), |_| 0)
    }
}

/// The names that a role may configure, write to and read from. An empty pattern allows nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PatternGrant {
    pub principal: String,
    pub configure: String,
    pub write: String,
    pub read: String,
}

impl Record for PatternGrant {
    const KIND: &str = "pattern-grants";
    const FORMAT: &str = "pattern-grant-1";
    const BYTES_MAX: usize = 16 << 10;
    const LIMIT: Option<Limit> = None;

    fn can_withdraw_access(&self, is_new: bool) -> bool {
        !is_new
    }

    fn memory_bytes(&self) -> usize {
        let patterns = [&self.configure, &self.write, &self.read].map(|text| Pattern::memory_bytes(text));
        GRANT_BYTES + 2 * self.principal.len() + patterns.iter().sum::<usize>()
    }
}

pub(in crate::access) struct CompiledGrant {
    configure: Pattern,
    write: Pattern,
    read: Pattern,
}

impl PatternGrant {
    pub fn check(&self) -> Result<(), String> {
        self.compile().map(drop)
    }

    pub(super) fn compile(&self) -> Result<CompiledGrant, String> {
        check_role(&self.principal).map_err(|_| "a principal must be a role")?;
        let compile = |text: &str| if text.is_empty() { Ok(Pattern::Nothing) } else { Pattern::new(text) };
        Ok(CompiledGrant {
            configure: compile(&self.configure)?,
            write: compile(&self.write)?,
            read: compile(&self.read)?,
        })
    }
}

impl CompiledGrant {
    /// Returns whether the grant allows an operation on a name, or on all names if that is `None`.
    pub(in crate::access) fn allows(
        &self,
        resource: Resource,
        name: Option<&str>,
        operation: Operation,
    ) -> bool {
        use Operation::*;
        use Resource::*;
        let CompiledGrant { configure, write, read } = self;
        let patterns: &[&Pattern] = match (resource, operation) {
            (Topic | Exchange, Create | Delete) => &[configure],
            (Topic | Exchange, Describe | DescribeConfigs) | (Schema, Read | Describe) => {
                &[configure, write, read]
            }
            (Topic | Exchange | Schema, Write) | (TransactionalId, Write | Describe) => &[write],
            (Topic | Exchange, Read) | (Group, Read | Describe) => &[read],
            (Group, Delete) => &[configure],
            _ => &[],
        };
        let Some(name) = name else {
            // As in RabbitMQ, a role with permissions in a virtual host may list all its queues.
            return (resource, operation) == (Topic, Describe)
                || patterns.iter().any(|pattern| matches!(pattern, Pattern::Everything));
        };
        patterns.iter().any(|pattern| pattern.is_match(name))
    }
}
