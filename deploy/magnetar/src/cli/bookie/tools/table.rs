//! Formats the tables of the offline tools.

use magnetar_tools::output::aligned;

/// Returns the lines of a table with an upper-case header row. The caller formats numbers.
pub(super) fn table(head: &[&str], rows: &[Vec<String>]) -> Vec<String> {
    let head = Vec::from_iter(head.iter().map(|cell| cell.to_uppercase()));
    aligned(&[&[head], rows].concat()).lines().map(str::to_owned).collect()
}

/// Formats an optional value as a cell, with `-` for `None`.
pub(super) fn cell<T: ToString>(value: Option<T>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}
