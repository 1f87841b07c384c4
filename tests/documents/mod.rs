//! What the documents say can be done: their commands run, and their links lead somewhere.
//!
//! How a page marks what a test cannot run stands in `docs/testing.md`.

mod page;
mod session;
mod words;

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use regex::Regex;

use self::page::{Page, root};
use self::session::Session;

/// Calls `act` with every source, script and configuration below a folder.
fn each_file(folder: &Path, act: &mut impl FnMut(&Path, &str) -> Result<()>) -> Result<()> {
    const KINDS: [&str; 7] = ["rs", "py", "toml", "yaml", "service", "md", "sh"];
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            each_file(&path, act)?;
        } else if path.extension().is_some_and(|kind| KINDS.iter().any(|known| kind == *known)) {
            act(&path, &fs::read_to_string(&path)?)?;
        }
    }
    Ok(())
}

/// Names of tests in the tables of a page: single words in the manner of functions.
fn named(page: &str) -> Vec<&str> {
    let rows = page.lines().filter(|line| line.starts_with('|'));
    let quoted = rows.flat_map(|row| row.split('`').skip(1).step_by(2));
    let is_function = |name: &&str| {
        name.contains('_') && name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_')
    };
    quoted.filter(is_function).collect()
}

#[test]
fn every_test_that_the_compatibility_page_names_is_there() -> Result<()> {
    let page = fs::read_to_string(root().join("docs/compatibility.md"))?;
    let names = named(&page);
    ensure!(names.len() > 20, "the page names {} tests", names.len());
    let mut all = String::new();
    each_file(&root().join("tests"), &mut |_, text| {
        all.push_str(text);
        Ok(())
    })?;
    for name in names {
        let is_there = ["fn ", "def "].iter().any(|kind| all.contains(&format!("{kind}{name}(")));
        ensure!(is_there, "{name} is no test");
    }
    Ok(())
}

#[test]
fn links_lead_to_files_and_headings() -> Result<()> {
    let pages = Page::all()?;
    let is_there = |file: &str, heading: &str| {
        let page = pages.iter().find(|page| page.name == file);
        heading.is_empty() || page.is_some_and(|page| page.anchors().iter().any(|anchor| anchor == heading))
    };
    for page in &pages {
        let folder = if page.name.starts_with("docs/") { "docs/" } else { "" };
        for link in page.links().filter(|link| !link.contains("://")) {
            let (file, heading) = link.split_once('#').unwrap_or((link, ""));
            let file = if file.is_empty() { page.name.clone() } else { format!("{folder}{file}") };
            let file = file.strip_prefix("docs/../").unwrap_or(&file);
            ensure!(
                root().join(file).exists() && is_there(file, heading),
                "{}: {link} leads nowhere",
                page.name
            );
        }
    }
    // What programs, scripts and units say of the pages.
    let mention = Regex::new(r"docs/([a-z-]+\.md)(?:#([a-z-]+))?")?;
    for folder in ["bookie", "broker", "common", "deploy", "proto", "tests"] {
        each_file(&root().join(folder), &mut |path, text| {
            for found in mention.captures_iter(text) {
                let file = format!("docs/{}", &found[1]);
                let heading = found.get(2).map_or("", |heading| heading.as_str());
                let leads = root().join(&file).exists() && is_there(&file, heading);
                ensure!(leads, "{}: {} leads nowhere", path.display(), &found[0]);
            }
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn the_readme_lists_every_page() -> Result<()> {
    let pages = Page::all()?;
    let readme = pages.iter().find(|page| page.name == "README.md").context("a README")?;
    for page in pages.iter().filter(|page| page.name != readme.name) {
        ensure!(readme.links().any(|link| link == page.name), "README.md does not list {}", page.name);
    }
    Ok(())
}

#[test]
fn commands_and_files_within_sentences_are_known() -> Result<()> {
    for page in Page::all()? {
        for quoted in page.quoted() {
            let words: Vec<_> = quoted.split(' ').collect();
            words::check(&words).with_context(|| format!("{}: {quoted}", page.name))?;
        }
    }
    Ok(())
}

/// Works through a page from top to bottom.
fn try_out(page: &Page) -> Result<()> {
    let mut blocks = page.blocks()?;
    blocks.retain(|block| ["sh", "python"].contains(&block.language.as_str()));
    let missing = session::missing(&blocks);
    if let Some(missing) = missing {
        println!("SKIPPED documents {}: no {missing}; its commands are only looked up", page.name);
    }
    let mut session = Session::new()?;
    for block in &blocks {
        let at = || format!("{}:{}", page.name, block.line);
        if block.language == "python" && std::env::var_os("MAGNETAR_PYTHON").is_none() {
            println!("SKIPPED documents {}: MAGNETAR_PYTHON names no interpreter (run tests/run)", at());
        } else if block.is_run && missing.is_none() {
            session.run(block).with_context(at)?;
        } else {
            words::check_block(block).with_context(at)?;
        }
    }
    Ok(())
}

#[test]
fn every_command_works_and_prints_what_the_page_shows() -> Result<()> {
    let pages = Page::all()?;
    let failures = std::thread::scope(|scope| {
        let tries: Vec<_> = pages.iter().map(|page| scope.spawn(|| try_out(page))).collect();
        let outcomes = tries.into_iter().map(|page| page.join().expect("a page is tried out"));
        outcomes.filter_map(|outcome| outcome.err().map(|error| format!("{error:#}"))).collect::<Vec<_>>()
    });
    if !failures.is_empty() {
        bail!("{}", failures.join("\n\n"));
    }
    Ok(())
}
