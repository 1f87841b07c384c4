//! `magnetar client browse`: prints the messages that a broker finds.

use std::io::BufRead;

use anyhow::{Context, Result, bail};
use magnetar_broker::browse::{Id, Line, Message, Progress, Query};
use magnetar_broker::schemas::Format;
use magnetar_common::text::{count, from_hex, printable};

use super::admin::At;
use crate::admin::{Rest, topic_path};
use crate::output::{self, Status};

const TABLE_PAYLOAD_BYTES: u64 = 1_000;
/// Shown by `--follow` before the new ones, as `tail -f` does.
const TAIL: u64 = 10;

#[derive(Debug, clap::Args)]
#[group(id = "browse")]
pub(super) struct Args {
    /// Topic, e.g. events or persistent://public/default/events; partitions are merged by time
    topic: String,
    /// Begin so long ago or at this time: 24h, 2026-01-31, 2026-01-31T08:15:00Z [default: the oldest message]
    #[arg(long, value_name = "TIME", conflicts_with = "from")]
    since: Option<String>,
    /// Begin at this message
    #[arg(long, value_name = "ID")]
    from: Option<Id>,
    /// Begin so many messages before the end of each partition
    #[arg(long, value_name = "COUNT")]
    last: Option<u64>,
    /// Only messages with this key
    #[arg(short, long)]
    key: Option<String>,
    /// Only messages with this text in the decoded payload, the key or a property's value
    #[arg(long, value_name = "TEXT")]
    grep: Option<String>,
    /// Only messages with this property or field of the payload, e.g. customer.id=7; may be given more than once
    #[arg(long = "where", value_name = "NAME=VALUE")]
    conditions: Vec<String>,
    /// Only messages that this subscription has not acknowledged
    #[arg(short, long)]
    subscription: Option<String>,
    /// End after so many messages
    #[arg(short, long, value_name = "COUNT")]
    num: Option<u64>,
    /// Wait for new messages; begins with the last 10 unless told where
    #[arg(short, long)]
    follow: bool,
    /// How messages are printed
    #[arg(short, long, default_value = "table")]
    output: Output,
    #[command(flatten)]
    pub(super) at: At,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Output {
    /// Id, time, key, properties, and the first 1,000 bytes of the payload
    Table,
    /// An object a line
    Json,
    /// The payload's own bytes, and a line end; a terminal gets control characters as escapes
    Raw,
}

pub(super) fn run(rest: &Rest, args: Args) -> Result<()> {
    let is_tail = args.follow && args.since.is_none() && args.from.is_none() && args.subscription.is_none();
    let query = Query {
        from: args.from.into_iter().collect(),
        since: args.since,
        last: args.last.or(is_tail.then_some(TAIL)),
        subscription: args.subscription,
        key: args.key,
        grep: args.grep,
        conditions: args.conditions,
        limit: args.num,
        seconds: None,
        page_bytes: None,
        follow: args.follow,
        cut: (args.output == Output::Table).then_some(TABLE_PAYLOAD_BYTES),
        hex: args.output == Output::Raw,
    };
    let (mut found, mut table) = (0, Table::default());
    let end = each(rest, &args.topic, &query, |message| {
        found += 1;
        match args.output {
            Output::Table => output::print(&table.row(&message)),
            Output::Json => output::print(&serde_json::to_string(&message)?),
            Output::Raw => print_raw(&message),
        }
    })?;
    match (found, end.searched) {
        (0, 0) if query.subscription.is_none() => {
            output::error("no message is stored there; only a subscription or a retention keeps messages")
        }
        (0, searched) => output::error(&format!("none found among {} messages", count(searched))),
        _ => {}
    }
    Ok(())
}

/// Blocks until the search has ended, and shows its progress meanwhile.
pub(super) fn each(
    rest: &Rest,
    topic: &str,
    query: &Query,
    mut take: impl FnMut(Message) -> Result<()>,
) -> Result<Progress> {
    let (mut status, mut last) = (Status::default(), None);
    let mut reason = "the broker has closed the connection".to_owned();
    for line in rest.stream(format!("{}/messages?{query}", topic_path(topic)?))?.lines().map_while(Result::ok)
    {
        status.clear();
        match serde_json::from_str(&line).context("the answer is not Magnetar's; check --admin-url")? {
            Line::Message(message) => {
                last = Some(message.id);
                take(message)?;
            }
            Line::Progress(Progress { searched, entries_left, .. }) => status.show(&format!(
                "{} messages searched, {} entries to go",
                count(searched),
                count(entries_left)
            )),
            Line::End(end) => return Ok(end),
            Line::Error(told) => reason = told,
        }
    }
    bail!(
        "the search is not complete: {reason}; {}",
        last.map_or("try again".into(), |id| format!("it came as far as {id}: begin there with --from"))
    )
}

fn print_raw(message: &Message) -> Result<()> {
    if let Some(note) = &message.note {
        output::error(&format!("message {} is {note}", message.id));
    }
    output::print_bytes(&[&from_hex(&message.payload).context("the broker has sent no hex")?])
}

/// Rows are printed as they come, so a column widens when it must.
#[derive(Default)]
struct Table {
    /// `None` before the head.
    widths: Option<[usize; 4]>,
}

impl Table {
    const WIDTH_MAX: usize = 40;

    fn row(&mut self, message: &Message) -> String {
        let properties: Vec<_> =
            message.own_properties().map(|(name, value)| format!("{name}={value}")).collect();
        let cells = [
            message.id.to_string(),
            message.time.clone(),
            message.key.clone().unwrap_or_default(),
            properties.join(","),
        ];
        let cells = cells.map(|cell| if cell.is_empty() { "-".into() } else { printable(&cell) });
        let mut widths = self.widths.unwrap_or([12, 24, 10, 10]);
        widths
            .iter_mut()
            .zip(&cells)
            .for_each(|(width, cell)| *width = cell.chars().count().clamp(*width, Self::WIDTH_MAX));
        let line = |cells: [&str; 4]| {
            cells
                .iter()
                .zip(widths)
                .fold(String::new(), |line, (cell, width)| format!("{line}{cell:width$}  "))
        };
        let mut text = match self.widths.replace(widths) {
            None => line(["ID", "TIME", "KEY", "PROPERTIES"]) + "PAYLOAD\n",
            Some(_) => String::new(),
        };
        text += &line(cells.each_ref().map(String::as_str));
        text += match message.format {
            Format::Hex => "(hex) ",
            Format::Null => "(no value)",
            Format::Text | Format::Decoded => "",
        };
        text += &printable(&message.payload);
        text.extend(message.note.as_ref().map(|note| format!(" ({note})")));
        text.extend(message.death().map(|death| format!("\n  dead letter {}", printable(&death))));
        text
    }
}
