//! Parses a Markdown page into its code blocks with their expected output, its links and its headings.
//!
//! The documentation tests call this module. It never runs a command.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

/// The start of the comment that precedes a block that the tests cannot run. The reason and `-->` follow.
const NOT_RUN: &str = "<!-- not run:";

/// Returns the root of the repository, which page names are relative to.
pub(crate) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// A Markdown page in the root of the repository or below `docs/`.
pub(crate) struct Page {
    /// The page's path, relative to the root of the repository.
    pub(crate) name: String,
    pub(crate) text: String,
}

/// A fenced code block.
pub(crate) struct Block {
    pub(crate) language: String,
    pub(crate) code: String,
    /// The line number of the block's first line of code, counted from 1.
    pub(crate) line: usize,
    /// Whether the tests run the block, which they do unless it is marked as not run.
    pub(crate) is_run: bool,
    /// The expected output: the lines of the `text` block that directly follows this block.
    pub(crate) printed: Vec<String>,
}

impl Page {
    pub(crate) fn all() -> Result<Vec<Self>> {
        let mut names = ["README.md", "CONTRIBUTING.md", "SECURITY.md"].map(str::to_owned).to_vec();
        let mut folders = vec!["docs".to_owned()];
        while let Some(folder) = folders.pop() {
            for entry in std::fs::read_dir(root().join(&folder))? {
                let name = format!("{folder}/{}", entry?.file_name().to_string_lossy());
                if root().join(&name).is_dir() {
                    folders.push(name);
                } else {
                    names.push(name);
                }
            }
        }
        names.retain(|name| name.ends_with(".md"));
        names.sort();
        let read = |name: String| {
            let text = std::fs::read_to_string(root().join(&name)).with_context(|| name.clone())?;
            Ok(Self { name, text })
        };
        names.into_iter().map(read).collect()
    }

    /// Returns the page's code blocks in order. A `text` block directly after another block becomes that
    /// block's expected output.
    pub(crate) fn blocks(&self) -> Result<Vec<Block>> {
        let mut blocks: Vec<Block> = Vec::new();
        let mut lines = self.text.lines().enumerate();
        // `before` is the most recent line that was not empty.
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
                    ensure!(
                        reason != Some(" "),
                        "{}:{number}: a 'not run' comment must give a reason",
                        self.name
                    );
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

    /// Returns the page's lines outside fenced code blocks.
    fn prose(&self) -> impl Iterator<Item = &str> {
        let mut is_code = false;
        self.text.lines().filter(move |line| {
            let is_fence = line.starts_with("```");
            is_code ^= is_fence;
            !is_code && !is_fence
        })
    }

    /// Returns the text of each inline code span.
    pub(crate) fn quoted(&self) -> impl Iterator<Item = &str> {
        self.prose().flat_map(|line| line.split('`').skip(1).step_by(2))
    }

    /// Returns the target of each link, as written.
    pub(crate) fn links(&self) -> impl Iterator<Item = &str> {
        self.prose().flat_map(|line| line.split("](").skip(1)).filter_map(|rest| rest.split(')').next())
    }

    /// Returns the path of a link's file, relative to the root of the repository.
    pub(crate) fn resolve(&self, file: &str) -> String {
        if file.is_empty() {
            return self.name.clone();
        }
        let mut parts = Vec::from_iter(self.name.split('/'));
        parts.pop();
        for part in file.split('/') {
            if part == ".." {
                parts.pop();
            } else {
                parts.push(part);
            }
        }
        parts.join("/")
    }

    /// Returns the heading lines, including their `#` characters.
    pub(crate) fn headings(&self) -> impl Iterator<Item = &str> {
        self.prose().filter(|line| line.starts_with('#'))
    }

    /// Returns the first paragraph after the title, joined into one line.
    pub(crate) fn opening_paragraph(&self) -> String {
        let lines = self.prose().skip_while(|line| line.is_empty() || line.starts_with('#'));
        lines.take_while(|line| !line.is_empty()).collect::<Vec<_>>().join(" ")
    }

    /// Returns the link anchor of each heading, derived as GitHub does.
    pub(crate) fn anchors(&self) -> Vec<String> {
        let anchor = |heading: &str| {
            let kept = heading.trim_start_matches('#').trim().to_lowercase();
            let kept = kept.chars().filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'));
            kept.map(|c| if c == ' ' { '-' } else { c }).collect()
        };
        self.headings().map(anchor).collect()
    }
}
