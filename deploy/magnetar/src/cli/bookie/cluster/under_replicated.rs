//! Implements `magnetar bookie under-replicated`, which lists the ledgers that are missing replicas.

use std::process::ExitCode;

use magnetar_ledger::replication::{Status, status};
use serde_json::{Value, json};

use super::{connect, print_line};

/// Flags of `magnetar bookie under-replicated`.
#[derive(Debug, clap::Args)]
pub(in crate::cli::bookie) struct Args {
    #[command(flatten)]
    metadata: super::Store,
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
}

pub(in crate::cli::bookie) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    let (store, _) = connect(args.metadata).await?;
    let status = status(&store).await?;
    if args.json {
        print_line(&object(&status).to_string())
    } else {
        for line in &lines(&status) {
            print_line(line);
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn lines(status: &Status) -> Vec<String> {
    let mut lines = vec![match &status.auditor {
        Some(auditor) => format!("auditor: {auditor}"),
        None => "auditor: none; is a bookie running with auto-recovery?".to_owned(),
    }];
    if status.disabled {
        lines.push("re-replication is disabled".to_owned());
    }
    lines.extend(status.draining.iter().map(|bookie| format!("draining: {bookie}")));
    lines.push(format!("under-replicated ledgers: {}", status.marked.len()));
    for (ledger, mark) in &status.marked {
        let replicas: Vec<&str> = mark.replicas.iter().map(String::as_str).collect();
        lines.push(format!("ledger {ledger}: missing replicas on {}", replicas.join(", ")));
    }
    lines
}

fn object(status: &Status) -> Value {
    let ledgers: Vec<Value> = status
        .marked
        .iter()
        .map(|(ledger, mark)| {
            json!({ "ledger": ledger.0, "replicas": mark.replicas, "sinceMs": mark.ctime_ms })
        })
        .collect();
    let draining: Vec<&str> = status.draining.iter().map(|bookie| bookie.as_str()).collect();
    json!({
        "auditor": status.auditor,
        "disabled": status.disabled,
        "lostBookieDelaySeconds": status.delay.map(|delay| delay.as_secs()),
        "draining": draining,
        "underReplicated": ledgers,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use magnetar_proto_base::ids::LedgerId;
    use magnetar_proto_bookkeeper::underreplication::Mark;

    #[test]
    fn under_replicated_ledgers_are_reported_as_text_and_json() {
        let mark = Mark { replicas: ["b:1".to_owned()].into(), ctime_ms: Some(5) };
        let status = Status {
            auditor: None,
            disabled: true,
            delay: None,
            draining: Default::default(),
            marked: vec![(LedgerId(7), mark)],
        };
        let lines = lines(&status);
        assert_eq!(
            lines[1..],
            [
                "re-replication is disabled",
                "under-replicated ledgers: 1",
                "ledger 7: missing replicas on b:1"
            ]
        );
        let ledger = json!({ "ledger": 7, "replicas": ["b:1"], "sinceMs": 5 });
        assert_eq!(object(&status)["underReplicated"], json!([ledger]));
    }
}
