//! `admin top`: health and the busiest topics, drawn anew until it is interrupted.

use std::io::IsTerminal;
use std::time::Duration;

use anyhow::Result;
use magnetar_broker::survey::Overview;
use magnetar_common::clock::{Clock, SystemClock};
use magnetar_common::text::printable;

use super::{Output, Rest, summary};
use crate::output;

const EVERY: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
#[group(id = "top")]
pub(crate) struct Args {
    /// What makes a topic come first
    #[arg(long, default_value = "rate", value_parser = ["rate", "backlog", "size", "age"])]
    sort: String,
    /// How many topics are shown
    #[arg(long, default_value_t = 15, value_name = "COUNT")]
    limit: u32,
    /// Print once and end, as is done when the output is no terminal
    #[arg(long)]
    once: bool,
}

pub(crate) async fn run(args: Args, rest: Rest, output: Output) -> Result<()> {
    let path = format!("/admin/v2/broker-stats/overview?sort={}&limit={}", args.sort, args.limit);
    let draw = || {
        tokio::task::block_in_place(|| match output {
            Output::Json => rest.text(&path).map(|answer| output.text(&answer)),
            Output::Table => rest.get(&path).map(screen),
        })
    };
    let mut text = draw()?;
    if args.once || !std::io::stdout().is_terminal() {
        return output::print(&text);
    }
    loop {
        output::print_screen(&text)?;
        SystemClock::default().sleep(EVERY).await;
        // A broker that restarts is worth watching.
        text = draw().unwrap_or_else(|error| format!("{error:#}"));
    }
}

fn screen(overview: Overview) -> String {
    let alerts = overview.alerts.iter().map(|alert| format!("! {}: {}", alert.what, alert.advice));
    let lines: Vec<_> = [overview.health].into_iter().chain(alerts).map(|line| printable(&line)).collect();
    format!("{}\n\n{}", lines.join("\n"), summary::table(&overview.summary))
}
