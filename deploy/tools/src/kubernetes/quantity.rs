//! Reads and writes sizes in the notation of Kubernetes, in which `1G` is less than `1Gi`.

use std::fmt;

use anyhow::{Error, Result, bail};
use serde::Deserialize;

const MIB: u64 = 1 << 20;

/// A number of bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct Quantity(pub(super) u64);

impl TryFrom<String> for Quantity {
    type Error = Error;

    fn try_from(text: String) -> Result<Self> {
        let number = text.trim_end_matches(char::is_alphabetic);
        let factor = match &text[number.len()..] {
            // The API server stores a fraction of a byte, as in 1.1Gi, with this unit.
            "m" => 1e-3,
            "" => 1.0,
            "k" => 1e3,
            "M" => 1e6,
            "G" => 1e9,
            "T" => 1e12,
            "P" => 1e15,
            "E" => 1e18,
            "Ki" => 1024_f64,
            "Mi" => 1024_f64.powi(2),
            "Gi" => 1024_f64.powi(3),
            "Ti" => 1024_f64.powi(4),
            "Pi" => 1024_f64.powi(5),
            "Ei" => 1024_f64.powi(6),
            _ => bail!("{text:?} has an unknown unit; use a quantity such as 100Gi"),
        };
        match number.parse::<f64>() {
            Ok(number) if number >= 0.0 => Ok(Quantity((number * factor).round() as u64)),
            _ => bail!("{text:?} is not a quantity such as 100Gi"),
        }
    }
}

impl fmt::Display for Quantity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.0 / MIB, self.0 % MIB) {
            (mebibytes, 0) => write!(f, "{mebibytes}Mi"),
            _ => write!(f, "{}", self.0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Option<Quantity> {
        Quantity::try_from(text.to_owned()).ok()
    }

    #[test]
    fn each_notation_of_kubernetes_is_read_and_a_written_size_is_read_back() {
        for (text, bytes) in [
            ("17", 17),
            ("1.1G", 1_100_000_000),
            ("1.5Gi", 1_536 * MIB),
            ("2e9", 2_000_000_000),
            ("1.1Gi", 1_181_116_006),
            ("1181116006400m", 1_181_116_006),
        ] {
            assert_eq!(parse(text), Some(Quantity(bytes)), "{text}");
            assert_eq!(parse(&Quantity(bytes).to_string()), Some(Quantity(bytes)), "{text}");
        }
        for text in ["", "Gi", "-1Gi", "1GB", "1 Gi", "inf", "1é"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
