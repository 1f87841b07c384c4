//! Tests the documentation: its commands must work, and its links must point to existing files and headings.
//!
//! `docs/contribute/testing.md` explains how a page marks a block that the tests cannot run.

mod page;
mod session;
mod words;

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use regex::Regex;

use self::page::{Page, root};
use self::session::Session;

/// Calls `visit` with the path and text of every source, script, configuration and Markdown file below a
/// folder.
fn each_file(folder: &Path, visit: &mut impl FnMut(&Path, &str) -> Result<()>) -> Result<()> {
    const EXTENSIONS: [&str; 7] = ["rs", "py", "toml", "yaml", "service", "md", "sh"];
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            each_file(&path, visit)?;
        } else if path.extension().is_some_and(|kind| EXTENSIONS.iter().any(|known| kind == *known)) {
            visit(&path, &fs::read_to_string(&path)?)?;
        }
    }
    Ok(())
}

/// Returns the test names in a page: the code spans that consist of one snake_case word.
fn test_names(page: &str) -> Vec<&str> {
    let quoted = page.lines().flat_map(|line| line.split('`').skip(1).step_by(2));
    let is_function = |name: &&str| {
        name.contains('_') && name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_')
    };
    quoted.filter(is_function).collect()
}

#[test]
fn every_test_that_the_page_of_results_names_exists() -> Result<()> {
    let page = fs::read_to_string(root().join("docs/contribute/test-results.md"))?;
    let names = test_names(&page);
    ensure!(!names.is_empty(), "docs/contribute/test-results.md names no test");
    let mut all = String::new();
    each_file(&root().join("tests"), &mut |_, text| {
        all.push_str(text);
        Ok(())
    })?;
    for name in names {
        let exists = ["fn ", "def "].iter().any(|kind| all.contains(&format!("{kind}{name}(")));
        ensure!(exists, "docs/contribute/test-results.md names the test {name}, which does not exist");
    }
    Ok(())
}

#[test]
fn links_lead_to_files_and_headings() -> Result<()> {
    let pages = Page::all()?;
    let has_heading = |file: &str, heading: &str| {
        let page = pages.iter().find(|page| page.name == file);
        heading.is_empty() || page.is_some_and(|page| page.anchors().iter().any(|anchor| anchor == heading))
    };
    let mut broken = Vec::new();
    for page in &pages {
        for link in page.links().filter(|link| !link.contains("://")) {
            let (file, heading) = link.split_once('#').unwrap_or((link, ""));
            let file = &page.resolve(file);
            if !root().join(file).exists() || !has_heading(file, heading) {
                broken.push(format!("{}: {link}", page.name));
            }
        }
    }
    ensure!(broken.is_empty(), "the targets of these links do not exist: {broken:#?}");
    // Source files, scripts and systemd units also refer to pages.
    let mention = Regex::new(r"docs/([a-z/-]+\.md)(?:#([a-z-]+))?")?;
    for folder in ["bookie", "broker", "common", "deploy", "proto", "tests"] {
        each_file(&root().join(folder), &mut |path, text| {
            for found in mention.captures_iter(text) {
                let file = format!("docs/{}", &found[1]);
                let heading = found.get(2).map_or("", |heading| heading.as_str());
                let exists = root().join(&file).exists() && has_heading(&file, heading);
                ensure!(exists, "{}: the page or heading {} does not exist", path.display(), &found[0]);
            }
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn the_index_lists_every_page() -> Result<()> {
    let pages = Page::all()?;
    let index =
        pages.iter().find(|page| page.name == "docs/README.md").context("docs/README.md is missing")?;
    for page in pages.iter().filter(|page| !page.name.ends_with("README.md")) {
        ensure!(
            index.links().any(|link| index.resolve(link) == page.name),
            "the index does not list {}",
            page.name
        );
    }
    Ok(())
}

#[test]
fn commit_hashes_appear_only_on_the_upgrade_page() -> Result<()> {
    let hexadecimal = Regex::new(r"\b[0-9a-f]{7,40}\b")?;
    let mut hashes = Vec::new();
    for page in Page::all()?.iter().filter(|page| page.name != "docs/operate/upgrading.md") {
        for found in hexadecimal.find_iter(&page.text) {
            // Digits alone are a number, and letters alone a word.
            let word = found.as_str();
            if word.contains(char::is_numeric) && word.contains(char::is_alphabetic) {
                hashes.push(format!("{}: {word}", page.name));
            }
        }
    }
    ensure!(hashes.is_empty(), "name these releases by number, or link to the upgrade page: {hashes:#?}");
    Ok(())
}

#[test]
fn common_search_terms_are_in_a_heading_or_the_opening_paragraph() -> Result<()> {
    /// Each search term, with a page on which a user expects to find it.
    const TERMS: [(&str, &str); 11] = [
        ("retry", "docs/reference/delivery-semantics.md"),
        ("timeout", "docs/reference/delivery-semantics.md"),
        ("timeout", "docs/reference/limits.md"),
        ("throughput", "docs/reference/benchmarks.md"),
        ("latency", "docs/reference/benchmarks.md"),
        ("at least once", "docs/reference/delivery-semantics.md"),
        ("throttling", "docs/reference/limits.md"),
        ("throttling", "docs/operate/tenants.md"),
        ("permissions", "docs/operate/tenants.md"),
        ("replication factor", "docs/operate/brokers.md"),
        ("upgrade", "docs/operate/upgrading.md"),
    ];
    let pages = Page::all()?;
    for (term, name) in TERMS {
        let page =
            pages.iter().find(|page| page.name == name).with_context(|| format!("{name} is missing"))?;
        let has_term = |text: &str| text.to_lowercase().contains(term);
        ensure!(
            page.headings().any(has_term) || has_term(&page.opening_paragraph()),
            "{name}: '{term}' is neither in a heading nor in the opening paragraph"
        );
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

/// Runs the `sh` and `python` blocks of a page from top to bottom. A block that cannot run is only checked
/// for unknown commands, flags and paths.
fn run_page(page: &Page) -> Result<()> {
    let mut blocks = page.blocks()?;
    blocks.retain(|block| ["sh", "python"].contains(&block.language.as_str()));
    let missing = session::missing_program(&blocks);
    if let Some(missing) = missing {
        println!(
            "SKIPPED documents {}: {missing} is not installed; the commands are checked but not run",
            page.name
        );
    }
    let mut session = Session::new()?;
    for block in &blocks {
        let at = || format!("{}:{}", page.name, block.line);
        if block.language == "python" && std::env::var_os("MAGNETAR_PYTHON").is_none() {
            println!("SKIPPED documents {}: MAGNETAR_PYTHON is not set; use tests/run", at());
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
        let runs: Vec<_> = pages.iter().map(|page| scope.spawn(|| run_page(page))).collect();
        let outcomes =
            runs.into_iter().map(|page| page.join().expect("the thread that runs a page does not panic"));
        outcomes.filter_map(|outcome| outcome.err().map(|error| format!("{error:#}"))).collect::<Vec<_>>()
    });
    if !failures.is_empty() {
        bail!("{}", failures.join("\n\n"));
    }
    Ok(())
}
