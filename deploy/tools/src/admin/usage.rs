//! Implements `admin usage`, which prints a month's usage of tenants and namespaces.

use anyhow::{Result, ensure};
use magnetar_broker_maintenance::usage::{Month, UsageReport, UsageRow};
use magnetar_common::text::{printable, size};

use super::{Output, Reply, Rest, encode};
use crate::output::{self, aligned};

const CSV_HEAD: &str = "month,tenant,namespace,messagesIn,bytesIn,messagesOut,bytesOut,storedBytes,storedByteHours,\
                        isComplete";

/// The beginnings of the words that a spreadsheet reads as a part of a date.
const MONTH_NAMES: [&str; 12] =
    ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];

#[derive(Debug, clap::Args)]
#[group(id = "usage")]
pub struct Args {
    /// Tenant to show [default: all]
    tenant: Option<String>,
    /// Calendar month in UTC, such as 2027-01 [default: the current one]
    #[arg(long, value_name = "YYYY-MM")]
    month: Option<Month>,
    /// Print comma-separated values for a spreadsheet
    #[arg(long)]
    csv: bool,
}

/// Returns the reply to print. Blocks.
pub fn run(args: &Args, rest: &Rest, format: Output) -> Result<Reply> {
    let is_json = matches!(format, Output::Json);
    ensure!(!(args.csv && is_json), "give either --csv or --output json");
    let tenant = args.tenant.as_ref().map_or_else(String::new, |name| format!("/tenants/{}", encode(name)));
    let query = args.month.map_or_else(String::new, |month| format!("?month={month}"));
    let response = rest.text(&format!("/admin/v2{tenant}/usage{query}"));
    let response = if args.tenant.is_some() {
        response?
    } else {
        super::Refused::tolerate(403, response)?.ok_or_else(|| {
            anyhow::anyhow!(
                "only superusers and the roles of --metrics-roles may read the usage of all tenants; for your own, \
                 run `magnetar admin usage TENANT`"
            )
        })?
    };
    let report: UsageReport = rest.decode(&response)?;
    for reason in &report.incomplete {
        output::error(&format!("the usage of {} may be incomplete: {reason}", report.month));
    }
    let text = if is_json {
        format.text(&response)
    } else if args.csv {
        csv(&report)
    } else {
        table(&report)
    };
    Ok(Reply { text, is_partial: !report.incomplete.is_empty() })
}

fn table(report: &UsageReport) -> String {
    let month = printable(&report.month);
    let title = if report.is_over {
        format!("Usage in {month} (UTC)")
    } else {
        format!(
            "Usage in {month} (UTC) so far; traffic is added once a minute, and storage every ten minutes"
        )
    };
    if report.rows.is_empty() {
        return format!("{title}\n\nNo usage is recorded.");
    }
    let head = ["NAME", "MSGS IN", "BYTES IN", "MSGS OUT", "BYTES OUT", "STORED", "BYTE-HOURS", "COMPLETE"];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    for row in &report.rows {
        rows.push(vec![
            printable(row.namespace.as_ref().unwrap_or(&row.tenant)),
            row.messages_in.to_string(),
            size(row.bytes_in),
            row.messages_out.to_string(),
            size(row.bytes_out),
            size(row.stored_bytes),
            size(row.stored_byte_hours),
            if row.is_complete { "yes" } else { "no" }.to_owned(),
        ]);
    }
    format!("{title}\n\n{}", aligned(&rows))
}

fn csv(report: &UsageReport) -> String {
    let line = |row: &UsageRow| {
        let cells = [
            quoted(&report.month),
            name_cell(&row.tenant),
            row.namespace.as_deref().map_or_else(String::new, name_cell),
            row.messages_in.to_string(),
            row.bytes_in.to_string(),
            row.messages_out.to_string(),
            row.bytes_out.to_string(),
            row.stored_bytes.to_string(),
            row.stored_byte_hours.to_string(),
            row.is_complete.to_string(),
        ];
        cells.join(",")
    };
    let mut lines = vec![CSV_HEAD.to_owned()];
    lines.extend(report.rows.iter().map(line));
    lines.join("\n")
}

fn quoted(text: &str) -> String {
    format!("\"{}\"", printable(text).replace('"', "\"\""))
}

/// Puts an apostrophe before a name that a spreadsheet could read as a formula, a number, a date or a truth value.
fn name_cell(name: &str) -> String {
    let lower = name.to_ascii_lowercase();
    let is_date = MONTH_NAMES.iter().any(|month| lower.starts_with(month))
        && lower.ends_with(|last: char| last.is_ascii_digit());
    let is_word = lower.starts_with(|first: char| first.is_ascii_alphabetic());
    if is_word && !is_date && lower != "true" && lower != "false" {
        quoted(name)
    } else {
        quoted(&format!("'{name}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_stay_text_in_a_spreadsheet() {
        for name in ["=A1", "-1", "007", "1e5", "1/2", "12:30", ".5", "TRUE", "Mar-1", "jan/5"] {
            assert_eq!(name_cell(name), format!("\"'{name}\""));
        }
        for name in ["shop", "shop/eu-1", "marketing"] {
            assert_eq!(name_cell(name), format!("\"{name}\""));
        }
    }

    #[test]
    fn each_row_is_a_line_with_exact_numbers() {
        let row = UsageRow { tenant: "shop".into(), bytes_in: 1_234_567, ..UsageRow::default() };
        let report =
            UsageReport { month: "2027-01".into(), is_over: true, incomplete: Vec::new(), rows: vec![row] };
        assert_eq!(csv(&report), format!("{CSV_HEAD}\n\"2027-01\",\"shop\",,0,1234567,0,0,0,0,false"));
    }
}
