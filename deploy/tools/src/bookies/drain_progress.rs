//! Prints the progress of a bookie's drain until no ledger needs the bookie.

use std::time::Duration;

use magnetar_common::clock::SharedClock;
use magnetar_common::metadata::SharedMetadata;
use magnetar_ledger::replication::drain::{self, Progress};
use magnetar_proto_bookkeeper::BookieId;

use crate::output;

/// Interval between progress checks.
const INTERVAL: Duration = Duration::from_secs(2);

/// Waits until the bookie is empty, and prints a line whenever the progress changes.
pub async fn follow(store: &SharedMetadata, clock: &SharedClock, bookie: &BookieId) -> anyhow::Result<()> {
    let mut last_line = String::new();
    loop {
        let progress = drain::progress(store, clock, bookie).await?;
        if progress.is_done() {
            return Ok(());
        }
        let mut line = text(bookie, &progress);
        if let Some(obstacle) = drain::obstacle(store, bookie, &progress).await? {
            line.push_str(&format!("\nblocked: {obstacle}"));
        }
        if line != last_line {
            // A closed output does not end the wait.
            let _ = output::print(&line);
            last_line = line;
        }
        clock.sleep(INTERVAL).await;
    }
}

fn text(bookie: &BookieId, progress: &Progress) -> String {
    let mut line = format!("{} ledgers still need bookie {bookie}", progress.ledgers);
    if progress.open > 0 {
        line.push_str(&format!(
            "; {} of them are open and wait for their writers to replace the bookie, or for more bookies",
            progress.open
        ));
    }
    if progress.unreadable > 0 {
        line.push_str(&format!("; the metadata of {} ledgers cannot be parsed", progress.unreadable));
    }
    let examples: Vec<String> = progress.examples.iter().map(ToString::to_string).collect();
    if !examples.is_empty() {
        line.push_str(&format!("; ledgers {}", examples.join(", ")));
    }
    line
}

#[cfg(test)]
mod tests {
    use magnetar_proto_base::ids::LedgerId;

    use super::*;

    #[test]
    fn progress_reports_the_ledgers_that_block_the_drain() {
        let bookie = BookieId::new("b:1").unwrap();
        let progress =
            Progress { ledgers: 3, open: 1, unreadable: 0, examples: vec![LedgerId(4), LedgerId(9)] };
        let expected = "3 ledgers still need bookie b:1; 1 of them are open and wait for their writers to replace the \
             bookie, or for more bookies; ledgers 4, 9";
        assert_eq!(text(&bookie, &progress), expected);
    }
}
