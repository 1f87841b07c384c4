//! Implements `magnetar client send --edit`, which publishes an edited copy of a stored message.

use std::fs;
use std::io::IsTerminal;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use magnetar_broker_admin::browse::{Change, Id, Query};
use magnetar_common::topic_name::encode;
use magnetar_tools::admin::{Rest, topic_path};
use magnetar_tools::output;
use serde_json::json;
use tempfile::TempPath;

use super::admin::AdminUrl;
use super::browse;

#[derive(Debug, clap::Args)]
#[group(id = "send")]
pub(super) struct Args {
    /// Topic that contains the message
    topic: String,
    /// Id of the message, as `client browse` prints it. Without -m, -k or -p, its payload is opened in
    /// $VISUAL or $EDITOR
    #[arg(long, value_name = "ID")]
    edit: Option<Id>,
    /// New payload, in the format in which `client browse` shows the old one: text, JSON for a message with a
    /// schema, or hex [default: unchanged]
    #[arg(short, long, value_name = "TEXT")]
    message: Option<String>,
    /// New key [default: unchanged]
    #[arg(short, long)]
    key: Option<String>,
    /// Set a property, or remove it if only NAME is given; may be repeated
    #[arg(short, long, value_name = "NAME=VALUE")]
    property: Vec<String>,
    /// Treat the message as a dead letter: publish the copy to its original topic and acknowledge the dead
    /// letter
    #[arg(long)]
    replay: bool,
    /// Subscription of the dead-letter topic in which --replay acknowledges the dead letter
    #[arg(short, long, default_value = "dead-letters", requires = "replay")]
    subscription: String,
    #[command(flatten)]
    pub(super) at: AdminUrl,
}

pub(super) fn run(rest: &Rest, args: Args) -> Result<()> {
    let id = args.edit.context(
        "specify the message to edit with --edit ID; to publish new messages, use `client produce`",
    )?;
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
        Err(error) => bail!("{error:#}; your edited payload is saved in {}", file.keep()?.display()),
    }
}

fn send(rest: &Rest, args: &Args, change: Change) -> Result<String> {
    let path = topic_path(&args.topic)?;
    let id = change.id;
    if !args.replay {
        let copy = rest.post(format!("{path}/messages/copy"), json!(change))?;
        return Ok(format!("published a copy of {id} as {}", copy["id"].as_str().unwrap_or_default()));
    }
    let path = format!("{path}/subscription/{}/replayDeadLetters", encode(&args.subscription));
    let done = rest.post(path, json!({ "messages": [change] }))?;
    ensure!(
        done["entries"] == 1,
        "{id} was not replayed: it has no original topic, or you lack permission to produce to that topic"
    );
    Ok(format!("edited and replayed {id}"))
}

fn payload(rest: &Rest, topic: &str, id: Id) -> Result<String> {
    let query = Query { from: vec![id], limit: Some(1), ..Query::default() };
    let mut found = None;
    browse::each(rest, id.place(&topic.parse()?).as_str(), &query, |message| {
        found = id.covers(message.id).then_some(message);
        Ok(())
    })?;
    let message = found.with_context(|| {
        format!("message {id} of {topic} does not exist; `client browse` shows what is stored")
    })?;
    message.note.map_or(Ok(message.payload), |note| {
        bail!(
            "message {id} is {note}, so it cannot be edited here; publish a new message with a client \
             library"
        )
    })
}

fn edit(original: &str) -> Result<(String, TempPath)> {
    let editor = ["VISUAL", "EDITOR"]
        .iter()
        .find_map(|name| std::env::var(name).ok().filter(|editor| !editor.is_empty()));
    let editor = editor.or_else(|| std::io::stdin().is_terminal().then(|| "vi".into()));
    let editor = editor
        .context("cannot open an editor without a terminal; pass the new payload with -m, or set EDITOR")?;
    let file = tempfile::Builder::new().prefix("magnetar-").tempfile()?.into_temp_path();
    // Editors end the last line with a newline. One is added here and stripped below, so it never becomes
    // part of the payload.
    fs::write(&file, format!("{original}\n"))?;
    let status = Command::new("sh").args(["-c", &format!("{editor} \"$1\""), "sh"]).arg(&file).status()?;
    ensure!(status.success(), "the editor {editor:?} failed ({status}), so nothing was sent; check EDITOR");
    let text = fs::read_to_string(&file)
        .context("cannot read the edited payload, so nothing was sent; save it as UTF-8")?;
    let text = text.strip_suffix('\n').unwrap_or(&text);
    ensure!(
        text != original,
        "the payload is unchanged, so nothing was sent; save your changes before you exit the editor"
    );
    Ok((text.to_owned(), file))
}
