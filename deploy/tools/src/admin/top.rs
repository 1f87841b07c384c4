//! Implements `admin top`, which shows cluster health and the busiest topics and refreshes until interrupted.

use std::io::IsTerminal;
use std::time::Duration;

use anyhow::Result;
use magnetar_broker_admin::survey::Overview;
use magnetar_common::clock::{Clock, SystemClock};
use magnetar_common::text::printable;

use super::{Output, Reply, Rest, summary};
use crate::output;

const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
#[group(id = "top")]
pub struct Args {
    /// Sort key for topics, in descending order
    #[arg(long, default_value = "rate", value_parser = ["rate", "backlog", "size", "age"])]
    sort: String,
    /// Number of topics to show
    #[arg(long, default_value_t = 15, value_name = "COUNT")]
    limit: u32,
    /// Print once and exit; this is the default if the output is not a terminal
    #[arg(long)]
    once: bool,
}

/// Returns the reply to print if the view is not refreshed.
pub async fn run(args: Args, rest: Rest, output: Output) -> Result<Reply> {
    let path = format!("/admin/v2/broker-stats/overview?sort={}&limit={}", args.sort, args.limit);
    let draw = || {
        let response = tokio::task::block_in_place(|| rest.text(&path))?;
        let overview: Overview = rest.decode(&response)?;
        let is_partial = overview.summary.is_partial();
        let text = match output {
            Output::Json => output.text(&response),
            Output::Table => screen(overview),
        };
        anyhow::Ok(Reply { text, is_partial })
    };
    let first = draw()?;
    if args.once || !std::io::stdout().is_terminal() {
        return Ok(first);
    }
    let mut text = first.text;
    loop {
        output::print_screen(&text)?;
        SystemClock::default().sleep(REFRESH_INTERVAL).await;
        // An error is displayed instead of ending the command, so that the view survives a broker restart.
        text = draw().map_or_else(|error| format!("{error:#}"), |reply| reply.text);
    }
}

fn screen(overview: Overview) -> String {
    let alerts = overview.alerts.iter().map(|alert| format!("! {}: {}", alert.what, alert.advice));
    let lines: Vec<_> = [overview.health].into_iter().chain(alerts).map(|line| printable(&line)).collect();
    format!("{}\n\n{}", lines.join("\n"), summary::table(&overview.summary))
}
