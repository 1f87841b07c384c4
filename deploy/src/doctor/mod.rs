//! Checks of a machine and of a cluster, each with its cure.
//!
//! Called by: `magnetar doctor` and `magnetar bundle`. Must never change anything but a temporary file and a broker's test topic.

pub(crate) mod cluster;
pub(crate) mod machine;

use std::fmt;

use magnetar_common::text::printable;

pub(crate) struct Finding {
    subject: &'static str,
    seen: String,
    verdict: Verdict,
}

/// With the cure.
enum Verdict {
    Good,
    Warning(String),
    Failure(String),
}

impl Finding {
    fn new(subject: &'static str, seen: impl ToString) -> Self {
        Finding { subject, seen: seen.to_string(), verdict: Verdict::Good }
    }

    /// It works, and could be better.
    fn warn_if(self, is_so: bool, cure: &str) -> Self {
        if is_so { Finding { verdict: Verdict::Warning(cure.into()), ..self } } else { self }
    }

    fn fail(self, cure: &str) -> Self {
        Finding { verdict: Verdict::Failure(cure.into()), ..self }
    }

    pub(crate) fn is_failure(&self) -> bool {
        matches!(self.verdict, Verdict::Failure(_))
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (mark, cure) = match &self.verdict {
            Verdict::Good => ("ok", None),
            Verdict::Warning(cure) => ("WARN", Some(cure)),
            Verdict::Failure(cure) => ("FAIL", Some(cure)),
        };
        write!(f, "{mark:6}{:12}{}", self.subject, printable(&self.seen))?;
        cure.map_or(Ok(()), |cure| write!(f, "\n{:18}cure: {}", "", printable(cure)))
    }
}
