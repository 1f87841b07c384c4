//! `magnetar client send --edit`: publishes a changed copy of a stored message.

use std::fs;
use std::io::IsTerminal;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use magnetar_broker::browse::{Change, Id, Query};
use magnetar_common::topic_name::encode;
use serde_json::json;
use tempfile::TempPath;

use super::admin::At;
use super::browse;
use crate::admin::{Rest, topic_path};
use crate::output;

#[derive(Debug, clap::Args)]
#[group(id = "send")]
pub(super) struct Args {
    /// The topic that holds the message
    topic: String,
    /// The message, as `browse` names it. Without -m, -k and -p its payload is opened in $VISUAL or $EDITOR
    #[arg(long, value_name = "ID")]
    edit: Option<Id>,
    /// The new payload, written as `browse` shows the old one: text, JSON for a schema, or hex
    #[arg(short, long, value_name = "TEXT")]
    message: Option<String>,
    /// The new key
    #[arg(short, long)]
    key: Option<String>,
    /// Set a property; NAME alone removes it. May be given more than once
    #[arg(short, long, value_name = "NAME=VALUE")]
    property: Vec<String>,
    /// It is a dead letter: the copy goes to the topic that it came from, and the letter is acknowledged
    #[arg(long)]
    replay: bool,
    /// The subscription that the dead letter waits in
    #[arg(short, long, default_value = "dead-letters", requires = "replay")]
    subscription: String,
    #[command(flatten)]
    pub(super) at: At,
}

pub(super) fn run(rest: &Rest, args: Args) -> Result<()> {
    let id = args
        .edit
        .context("name the message to change with --edit ID; `client produce` publishes new ones")?;
    let property = |text: &String| {
        text.split_once('=').map_or((text.clone(), None), |(name, value)| (name.into(), Some(value.into())))
    };
    let change = Change {
        id,
        payload: args.message.clone(),
        key: args.key.clone(),
        properties: args.property.iter().map(property).collect(),
    };
    if !change.is_none() {
        return output::print(&send(rest, &args, change)?);
    }
    let (text, file) = edit(&payload(rest, &args.topic, id)?)?;
    match send(rest, &args, Change { payload: Some(text), ..change }) {
        Ok(done) => output::print(&done),
        Err(error) => bail!("{error:#}; your text is in {}", file.keep()?.display()),
    }
}

fn send(rest: &Rest, args: &Args, change: Change) -> Result<String> {
    let (path, id) = (topic_path(&args.topic)?, change.id);
    if !args.replay {
        let copy = rest.post(format!("{path}/messages/copy"), json!(change))?;
        return Ok(format!("a copy of {id} is published as {}", copy["id"].as_str().unwrap_or_default()));
    }
    let path = format!("{path}/subscription/{}/replayDeadLetters", encode(&args.subscription));
    let done = rest.post(path, json!({ "messages": [change] }))?;
    ensure!(
        done["entries"] == 1,
        "{id} stays: it names no topic that you may publish to; ask for that grant"
    );
    Ok(format!("{id} is changed and replayed"))
}

fn payload(rest: &Rest, topic: &str, id: Id) -> Result<String> {
    let (query, mut found) = (Query { from: vec![id], limit: Some(1), ..Query::default() }, None);
    browse::each(rest, id.place(&topic.parse()?).as_str(), &query, |message| {
        found = id.covers(message.id).then_some(message);
        Ok(())
    })?;
    let message = found.with_context(|| {
        format!("message {id} of {topic} does not exist; `client browse` shows what is stored")
    })?;
    message
        .note
        .map_or(Ok(message.payload), |note| bail!("message {id} is {note}; publish a new one with a client"))
}

fn edit(original: &str) -> Result<(String, TempPath)> {
    let editor = ["VISUAL", "EDITOR"]
        .iter()
        .find_map(|name| std::env::var(name).ok().filter(|editor| !editor.is_empty()));
    let editor = editor.or_else(|| std::io::stdin().is_terminal().then(|| "vi".into()));
    let editor =
        editor.context("there is no terminal to edit in: give the new payload with -m, or set EDITOR")?;
    let file = tempfile::Builder::new().prefix("magnetar-").tempfile()?.into_temp_path();
    // Editors end the last line; that line end is not of the payload.
    fs::write(&file, format!("{original}\n"))?;
    let status = Command::new("sh").args(["-c", &format!("{editor} \"$1\""), "sh"]).arg(&file).status()?;
    ensure!(status.success(), "the editor {editor:?} failed ({status}); nothing was sent: check EDITOR");
    let text = fs::read_to_string(&file).context("nothing was sent: save the payload as UTF-8")?;
    let text = text.strip_suffix('\n').unwrap_or(&text);
    ensure!(
        text != original,
        "the payload is unchanged, so nothing was sent; save it before you leave the editor"
    );
    Ok((text.to_owned(), file))
}
