//! A page as a reader sees it: blocks of commands with what they print, links and headings.
//!
//! Called by the tests of the documents. It must never run anything.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

/// Before a block that a test cannot run; the reason follows, and `-->`.
const NOT_RUN: &str = "<!-- not run:";

/// The folder that the pages are relative to.
pub(crate) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// `README.md` or a page below `docs/`.
pub(crate) struct Page {
    /// From the root.
    pub(crate) name: String,
    pub(crate) text: String,
}

/// A fenced block.
pub(crate) struct Block {
    pub(crate) language: String,
    pub(crate) code: String,
    /// Of its first line of code, from 1.
    pub(crate) line: usize,
    /// Whether a test can run it.
    pub(crate) is_run: bool,
    /// The lines of the `text` block behind it.
    pub(crate) printed: Vec<String>,
}

impl Page {
    pub(crate) fn all() -> Result<Vec<Self>> {
        let mut names = vec!["README.md".to_owned()];
        for entry in std::fs::read_dir(root().join("docs"))? {
            names.push(format!("docs/{}", entry?.file_name().to_string_lossy()));
        }
        names.retain(|name| name.ends_with(".md"));
        names.sort();
        let read = |name: String| {
            let text = std::fs::read_to_string(root().join(&name)).with_context(|| name.clone())?;
            Ok(Self { name, text })
        };
        names.into_iter().map(read).collect()
    }

    /// Its blocks in order, but for those of what others print.
    pub(crate) fn blocks(&self) -> Result<Vec<Block>> {
        let mut blocks: Vec<Block> = Vec::new();
        let mut lines = self.text.lines().enumerate();
        // The last line with something on it.
        let mut before = "";
        while let Some((number, line)) = lines.next() {
            let Some(language) = line.strip_prefix("```") else {
                before = if line.is_empty() { before } else { line };
                continue;
            };
            let inside = lines.by_ref().map(|(_, line)| line).take_while(|line| *line != "```");
            let inside: Vec<_> = inside.map(str::to_owned).collect();
            match blocks.last_mut() {
                Some(last) if language == "text" && before == "```" => last.printed = inside,
                _ => {
                    let reason = before.strip_prefix(NOT_RUN).and_then(|rest| rest.strip_suffix("-->"));
                    ensure!(reason != Some(" "), "{}:{number}: give a reason", self.name);
                    blocks.push(Block {
                        language: language.to_owned(),
                        code: inside.join("\n"),
                        line: number + 2,
                        is_run: reason.is_none(),
                        printed: Vec::new(),
                    });
                }
            }
            before = "```";
        }
        Ok(blocks)
    }

    /// Its text without fenced blocks.
    fn prose(&self) -> impl Iterator<Item = &str> {
        let mut is_code = false;
        self.text.lines().filter(move |line| {
            let is_fence = line.starts_with("```");
            is_code ^= is_fence;
            !is_code && !is_fence
        })
    }

    /// What stands between single backquotes.
    pub(crate) fn quoted(&self) -> impl Iterator<Item = &str> {
        self.prose().flat_map(|line| line.split('`').skip(1).step_by(2))
    }

    /// Where its links lead, as written.
    pub(crate) fn links(&self) -> impl Iterator<Item = &str> {
        self.prose().flat_map(|line| line.split("](").skip(1)).filter_map(|rest| rest.split(')').next())
    }

    /// What links call its headings, as GitHub makes it of them.
    pub(crate) fn anchors(&self) -> Vec<String> {
        let headings = self.prose().filter(|line| line.starts_with('#'));
        let anchor = |heading: &str| {
            let kept = heading.trim_start_matches('#').trim().to_lowercase();
            let kept = kept.chars().filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'));
            kept.map(|c| if c == ' ' { '-' } else { c }).collect()
        };
        headings.map(anchor).collect()
    }
}
