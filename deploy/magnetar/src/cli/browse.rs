//! Implements `magnetar client browse`, which searches a topic on the broker and prints the matching
//! messages.

use std::io::BufRead;
use std::ops::ControlFlow;

use anyhow::{Context, Result, bail};
use magnetar_broker_admin::browse::{Id, Line, Message, Progress, Query, death, own_properties};
use magnetar_broker_message::schemas::Format;
use magnetar_common::text::{count, from_hex, printable};
use magnetar_tools::admin::{Rest, topic_path};
use magnetar_tools::output::{self, Status};

use super::admin::AdminUrl;

const TABLE_PAYLOAD_BYTES: u64 = 1_000;
/// Number of existing messages that `--follow` prints before new ones, as `tail -f` does.
const TAIL: u64 = 10;

#[derive(Debug, clap::Args)]
#[group(id = "browse")]
pub(super) struct Args {
    /// Topic, e.g. events or persistent://public/default/events; partitions are merged by publish time
    topic: String,
    /// Start at this time, relative or absolute: 24h, 2026-01-31, 2026-01-31T08:15:00Z [default: the oldest
    /// message]
    #[arg(long, value_name = "TIME", conflicts_with = "from")]
    since: Option<String>,
    /// Start at the message with this id
    #[arg(long, value_name = "ID")]
    from: Option<Id>,
    /// Start this many messages before the end of each partition
    #[arg(long, value_name = "COUNT")]
    last: Option<u64>,
    /// Show only messages with this key
    #[arg(short, long)]
    key: Option<String>,
    /// Show only messages that contain this text in the decoded payload, the key or a property value
    #[arg(long, value_name = "TEXT")]
    grep: Option<String>,
    /// Show only messages in which a property or payload field has this value, e.g. customer.id=7; may be
    /// repeated
    #[arg(long = "where", value_name = "NAME=VALUE")]
    conditions: Vec<String>,
    /// Show only messages whose properties match this SQL condition, e.g. "region = 'eu' AND amount > 100"
    #[arg(long, value_name = "CONDITION")]
    selector: Option<String>,
    /// Show only messages that this subscription has not acknowledged
    #[arg(short, long)]
    subscription: Option<String>,
    /// Stop after this many matching messages [default: no limit]
    #[arg(short, long, value_name = "COUNT")]
    num: Option<u64>,
    /// Keep waiting for new messages; starts with the last 10 unless --since, --from, --last or
    /// --subscription is given
    #[arg(short, long)]
    follow: bool,
    /// Output format
    #[arg(short, long, default_value = "table")]
    output: Output,
    #[command(flatten)]
    pub(super) at: AdminUrl,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Output {
    /// Id, time, key, properties, and the first 1,000 bytes of the payload
    Table,
    /// One JSON object per line
    Json,
    /// The raw payload bytes and a newline, without the messages of aborted and open transactions; on a terminal, control
    /// characters are escaped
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
        // The messages that raw output leaves out do not count.
        limit: args.num.filter(|_| args.output != Output::Raw),
        seconds: None,
        page_bytes: None,
        follow: args.follow,
        cut: (args.output == Output::Table).then_some(TABLE_PAYLOAD_BYTES),
        hex: args.output == Output::Raw,
    };
    let query = args.selector.iter().map(String::as_str).fold(query, Query::with_selector);
    let mut found = 0;
    let mut left_out = 0;
    let mut table = Table::default();
    let end = search(rest, &args.topic, &query, |message| {
        if args.num == Some(0) {
            return Ok(ControlFlow::Break(()));
        }
        match (args.output, message.note.as_deref()) {
            (Output::Table, _) => output::print(&table.row(&message))?,
            (Output::Json, _) => output::print(&serde_json::to_string(&message)?)?,
            (Output::Raw, Some(note)) if !message.is_committed() => {
                output::error(&format!("message {} is left out, because it is {note}", message.id));
                left_out += 1;
                return Ok(ControlFlow::Continue(()));
            }
            (Output::Raw, _) => print_raw(&message)?,
        }
        found += 1;
        Ok(if Some(found) == args.num { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    let Some(end) = end.filter(|_| left_out == 0) else { return Ok(()) };
    match (found, end.searched) {
        (0, 0) if query.subscription.is_none() => output::error(
            "no stored messages found; messages that every subscription has acknowledged are kept only by a \
             retention policy",
        ),
        (0, searched) => output::error(&format!("no match among {} messages", count(searched))),
        _ => {}
    }
    Ok(())
}

/// Runs a search on the broker and calls `take` for each matching message. Blocks until the search ends, and
/// shows its progress on the terminal.
pub(super) fn each(
    rest: &Rest,
    topic: &str,
    query: &Query,
    mut take: impl FnMut(Message) -> Result<()>,
) -> Result<Progress> {
    let end = search(rest, topic, query, |message| take(message).map(ControlFlow::Continue))?;
    Ok(end.expect("only `take` can end a search early"))
}

/// Works like [`each`]. Returns `None` if `take` has ended the search.
fn search(
    rest: &Rest,
    topic: &str,
    query: &Query,
    mut take: impl FnMut(Message) -> Result<ControlFlow<()>>,
) -> Result<Option<Progress>> {
    let mut status = Status::default();
    let mut last = None;
    let mut reason = "the broker closed the connection".to_owned();
    for line in rest.stream(format!("{}/messages?{query}", topic_path(topic)?))?.lines().map_while(Result::ok)
    {
        status.clear();
        match serde_json::from_str(&line)
            .context("the response does not come from a Magnetar broker; check --admin-url")?
        {
            Line::Message(message) => {
                last = Some(message.id);
                if take(message)?.is_break() {
                    return Ok(None);
                }
            }
            Line::Progress(Progress { searched, entries_left, .. }) => status.show(&format!(
                "{} messages searched, {} entries remaining",
                count(searched),
                count(entries_left)
            )),
            Line::End(end) => return Ok(Some(end)),
            Line::Error(error) => reason = error,
        }
    }
    bail!(
        "the search is incomplete: {reason}; {}",
        last.map_or("retry the command".into(), |id| format!(
            "the last message found was {id}, so resume with --from {id}"
        ))
    )
}

fn print_raw(message: &Message) -> Result<()> {
    if let Some(note) = &message.note {
        output::error(&format!("message {} is {note}", message.id));
    }
    output::print_bytes(&[
        &from_hex(&message.payload).context("the broker sent a payload that is not valid hex")?
    ])
}

/// A table of messages that is printed row by row, so a column widens when a later row needs more space.
#[derive(Default)]
struct Table {
    /// Current column widths, or `None` until the header row has been printed.
    widths: Option<[usize; 4]>,
}

impl Table {
    const WIDTH_MAX: usize = 40;

    fn row(&mut self, message: &Message) -> String {
        let properties: Vec<_> =
            own_properties(&message.properties).map(|(name, value)| format!("{name}={value}")).collect();
        let cells = [
            message.id.to_string(),
            message.time.clone(),
            message.key.clone().unwrap_or_default(),
            properties.join(","),
        ];
        let cells = cells.map(|cell| if cell.is_empty() { "-".into() } else { printable(&cell) });
        let mut widths = self.widths.unwrap_or([12, 24, 10, 10]);
        for (width, cell) in widths.iter_mut().zip(&cells) {
            *width = cell.chars().count().clamp(*width, Self::WIDTH_MAX);
        }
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
        text.extend(death(&message.properties).map(|death| format!("\n  dead letter {}", printable(&death))));
        text
    }
}
