//! Copies a registry with Confluent's API into a namespace's registry. Every schema keeps its id, because records carry it.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, ensure};
use magnetar_common::topic_name::NamespaceName;
use magnetar_tools::admin::{REQUESTS_AT_A_TIME, Refused, Rest, encode};
use serde_json::{Value, json};

use super::Report;

/// A subject and the number of one of its versions.
type Place = (String, i64);

/// The content of a source.
#[derive(Default)]
struct Content {
    versions: BTreeMap<Place, Value>,
    deleted: BTreeSet<Place>,
}

/// Runs `work` for several items at a time, and returns the results in the order of the items.
fn for_each<T: Sync, R: Send>(items: &[T], work: impl Fn(&T) -> Result<R> + Sync) -> Result<Vec<R>> {
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for part in items.chunks(items.len().div_ceil(REQUESTS_AT_A_TIME).max(1)) {
            threads.push(scope.spawn(|| part.iter().map(&work).collect::<Result<Vec<R>>>()));
        }
        let mut results = Vec::new();
        for thread in threads {
            results.extend(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
        }
        Ok(results)
    })
}

fn read(source: &Rest) -> Result<Content> {
    let subjects: Vec<String> =
        source.get("/subjects?deleted=true").context("cannot list the subjects of --from")?;
    let mut content = Content::default();
    for part in for_each(&subjects, |subject| read_subject(source, subject))? {
        content.versions.extend(part.versions);
        content.deleted.extend(part.deleted);
    }
    Ok(content)
}

fn read_subject(source: &Rest, subject: &str) -> Result<Content> {
    let mut content = Content::default();
    let path = format!("/subjects/{}/versions", encode(subject));
    let live: Vec<i64> = Refused::tolerate(404, source.get(&path))?.unwrap_or_default();
    for number in source.get::<Vec<i64>>(&format!("{path}?deleted=true"))? {
        let place = (subject.to_owned(), number);
        if !live.contains(&number) {
            content.deleted.insert(place.clone());
        }
        content.versions.insert(place, source.get(&format!("{path}/{number}?deleted=true"))?);
    }
    Ok(content)
}

fn references_of(version: &Value) -> impl Iterator<Item = Place> {
    let references = version["references"].as_array().into_iter().flatten();
    references.filter_map(|reference| {
        Some((reference["subject"].as_str()?.to_owned(), reference["version"].as_i64()?))
    })
}

/// Copies what the target lacks. It can be repeated, also to copy later versions.
pub fn copy(source: &Rest, target: &Rest, namespace: &NamespaceName) -> Result<Report> {
    let base = format!("/schema-registry/{}/{}", encode(namespace.tenant()), encode(namespace.local()));
    let source = &source.with_pool()?;
    let target = &target.with_pool()?;
    let content = read(source)?;
    let subjects = BTreeSet::from_iter(content.versions.keys().map(|(subject, _)| encode(subject)));
    let subjects = Vec::from_iter(subjects);
    let modes = own_modes(target, &base, &subjects)?;
    let imported = copy_subjects(source, target, &base, &subjects, &content);
    // Applications cannot register a schema while its subject is in import mode, so that ends after a failure too.
    let resets = for_each(&subjects, |subject| {
        let path = format!("{base}/mode/{subject}");
        let reset = match modes.get(subject) {
            Some(mode) => target.put(path, mode.clone()),
            None => Refused::tolerate(404, target.remove(path)).map(drop),
        };
        Ok(reset.with_context(|| format!("cannot restore the mode of subject {subject}")))
    })?;
    let problems = imported?;
    resets.into_iter().collect::<Result<()>>()?;
    copy_registry_level(source, target, &base)?;
    ensure!(
        problems.is_empty(),
        "{} of {} versions were not copied:\n{}",
        problems.len(),
        content.versions.len(),
        magnetar_common::text::printable(&problems.join("; "))
    );
    let conclusion = format!(
        "{} versions of {} subjects have their ids in {base}",
        content.versions.len(),
        subjects.len()
    );
    Ok(Report { notes: vec!["modes and permissions are not copied".into()], ..Report::default() }
        .concluded(&conclusion))
}

/// Returns the modes that the target's subjects have, except for import mode, which an interrupted copy leaves behind.
fn own_modes(target: &Rest, base: &str, subjects: &[String]) -> Result<BTreeMap<String, Value>> {
    // This mode hides those of the subjects, and refuses every import.
    let of_registry: Value = target.get(&format!("{base}/mode"))?;
    ensure!(
        of_registry["mode"] != "READONLY_OVERRIDE",
        "{base} is in mode READONLY_OVERRIDE; change that first"
    );
    let mut modes = BTreeMap::new();
    let read =
        |subject: &String| Refused::tolerate(404, target.get::<Value>(&format!("{base}/mode/{subject}")));
    for (subject, own) in subjects.iter().zip(for_each(subjects, read)?) {
        if let Some(own) = own
            && own["mode"] != "IMPORT"
        {
            modes.insert(subject.clone(), own);
        }
    }
    Ok(modes)
}

/// Puts the subjects in import mode, and copies their versions and levels. Returns the reasons why versions were refused.
fn copy_subjects(
    source: &Rest,
    target: &Rest,
    base: &str,
    subjects: &[String],
    content: &Content,
) -> Result<Vec<String>> {
    for_each(subjects, |subject| {
        target.put(format!("{base}/mode/{subject}?force=true"), json!({ "mode": "IMPORT" }))
    })?;
    let problems = import(target, base, content)?;
    for_each(subjects, |subject| copy_level(source, target, base, &format!("/config/{subject}")))?;
    Ok(problems)
}

/// Copies the level of the whole registry. A read-only one is in import mode meanwhile, which keeps applications out too.
fn copy_registry_level(source: &Rest, target: &Rest, base: &str) -> Result<()> {
    let path = format!("{base}/mode");
    let own: Value = target.get(&path)?;
    if own["mode"] != "READONLY" {
        return copy_level(source, target, base, "/config");
    }
    target.put(format!("{path}?force=true"), json!({ "mode": "IMPORT" }))?;
    let copied = copy_level(source, target, base, "/config");
    target.put(path, own).with_context(|| format!("cannot restore mode READONLY of {base}"))?;
    copied
}

fn copy_level(source: &Rest, target: &Rest, base: &str, path: &str) -> Result<()> {
    if let Some(config) = Refused::tolerate(404, source.get::<Value>(path))? {
        target.put(format!("{base}{path}"), json!({ "compatibility": config["compatibilityLevel"] }))?;
    }
    Ok(())
}

/// Registers each version after those that it refers to. Returns the reasons why some were refused.
fn import(target: &Rest, base: &str, content: &Content) -> Result<Vec<String>> {
    let mut left = BTreeSet::from_iter(content.versions.keys().cloned());
    let mut copied = Vec::new();
    let mut problems = Vec::new();
    while !left.is_empty() {
        let is_ready =
            |place: &&Place| references_of(&content.versions[*place]).all(|used| !left.contains(&used));
        let ready = Vec::from_iter(left.iter().filter(is_ready).cloned());
        ensure!(!ready.is_empty(), "the schemas of the source refer to each other in a cycle");
        // The versions of one subject are registered in order.
        let by_subject = Vec::from_iter(ready.chunk_by(|one, next| one.0 == next.0));
        let refusals = for_each(&by_subject, |places| {
            places.iter().map(|place| register(target, base, place, content)).collect::<Result<Vec<_>>>()
        })?;
        for (place, refusal) in ready.into_iter().zip(refusals.into_iter().flatten()) {
            left.remove(&place);
            match refusal {
                Some(problem) => problems.push(problem),
                None => copied.push(place),
            }
        }
    }
    for (subject, number) in copied.iter().rev().filter(|place| content.deleted.contains(place)) {
        Refused::tolerate(
            404,
            target.remove(format!("{base}/subjects/{}/versions/{number}", encode(subject))),
        )?;
    }
    Ok(problems)
}

/// Returns the reason if the target refuses the version.
fn register(target: &Rest, base: &str, place: &Place, content: &Content) -> Result<Option<String>> {
    let (subject, number) = place;
    match target
        .post(format!("{base}/subjects/{}/versions", encode(subject)), content.versions[place].clone())
    {
        Ok(_) => Ok(None),
        Err(error) if error.is::<Refused>() => Ok(Some(format!("{subject} version {number}: {error}"))),
        Err(error) => Err(error),
    }
}
