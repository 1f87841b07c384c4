//! Writes command output to standard output and standard error.
//!
//! Every command uses this module. No function here panics or stops a server, because a pipe may be closed or
//! a disk may be full.

use std::io::{self, IsTerminal, Write};
use std::sync::LazyLock;
use std::time::Duration;

use magnetar_common::clock::{Clock, SystemClock};
use magnetar_common::telemetry;
use magnetar_common::text::{for_terminal, printable};

/// The error for a closed standard output, as when the output is piped to `head`. The command then exits
/// quietly with success.
#[derive(Debug, thiserror::Error)]
#[error("standard output was closed")]
pub struct Closed;

/// Prints `text` and a newline to standard output.
pub fn print(text: &str) -> anyhow::Result<()> {
    print_bytes(&[text.as_bytes()])
}

/// Prints the parts as one line. Control characters are escaped on a terminal and written unchanged to a pipe
/// or file.
pub fn print_bytes(parts: &[&[u8]]) -> anyhow::Result<()> {
    static IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| io::stdout().is_terminal());
    written(write_line(&mut io::stdout().lock(), *IS_TERMINAL, parts))
}

/// Clears the terminal, then prints `text`.
pub(crate) fn print_screen(text: &str) -> anyhow::Result<()> {
    written(io::stdout().write_all(b"\x1b[H\x1b[2J"))?;
    print(text)
}

fn write_line(out: &mut impl Write, is_terminal: bool, parts: &[&[u8]]) -> io::Result<()> {
    for part in parts {
        if is_terminal {
            out.write_all(for_terminal(part).as_bytes())?;
        } else {
            out.write_all(part)?;
        }
    }
    out.write_all(b"\n")?;
    out.flush()
}

/// Converts the result of a write to standard output, mapping a broken pipe to [`Closed`].
pub fn written(outcome: io::Result<()>) -> anyhow::Result<()> {
    match outcome {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Err(Closed.into()),
        Err(error) => Err(anyhow::Error::new(error).context("cannot write to standard output")),
    }
}

/// Prints a server's ready line in the background, so that a slow or missing reader neither blocks nor stops
/// the server.
pub fn ready(line: &str) {
    let line = format!("{line}\n");
    // The line is written in one call, because it may share a pipe with the log.
    let write = move || io::stdout().write_all(line.as_bytes());
    tokio::task::spawn_blocking(move || {
        if let Err(error) = write() {
            tracing::warn!(%error, "could not write the ready line to standard output; continuing to serve");
        }
    });
}

/// Prints an error or warning line to standard error.
pub fn error(line: &str) {
    telemetry::say(&format!("magnetar: {}", printable(line)));
}

/// Prints a line of progress on stderr. A closed stderr is ignored.
pub fn note(line: &str) {
    let _ = writeln!(io::stderr(), "{line}");
}

/// A status line on a terminal's standard error. Each update overwrites it, and dropping the value clears it.
#[derive(Default)]
pub struct Status {
    is_shown: bool,
}

impl Status {
    pub fn show(&mut self, text: &str) {
        self.is_shown = io::stderr().is_terminal() && write!(io::stderr(), "\r{text}\x1b[K").is_ok();
    }

    pub fn clear(&mut self) {
        if std::mem::take(&mut self.is_shown) {
            let _ = write!(io::stderr(), "\r\x1b[K");
        }
    }
}

impl Drop for Status {
    fn drop(&mut self) {
        self.clear();
    }
}

/// Runs blocking work that prints nothing, and shows the elapsed time in a status line.
pub async fn waiting<T: Send + 'static>(
    work: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    let mut work = tokio::task::spawn_blocking(work);
    let mut status = Status::default();
    let clock = SystemClock::default();
    loop {
        tokio::select! {
            done = &mut work => return done?,
            () = clock.sleep(Duration::from_secs(1)) => {}
        }
        status.show(&format!("waiting for the broker: {} s", clock.now().as_secs()));
    }
}

/// Formats rows as left-aligned columns. The first row determines the number of columns.
pub fn aligned(rows: &[Vec<String>]) -> String {
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths = Vec::from_iter((0..rows.first().map_or(0, Vec::len)).map(width));
    let line = |row: &Vec<String>| {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}"));
        Vec::from_iter(cells).join("  ").trim_end().to_owned()
    };
    Vec::from_iter(rows.iter().map(line)).join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_as_wide_as_their_widest_cell() {
        let rows = [["LOG", "ENTRIES"], ["1000", "2"]].map(|row| row.map(String::from).to_vec());
        assert_eq!(aligned(&rows), "LOG   ENTRIES\n1000  2");
    }

    #[test]
    fn a_pipe_gets_the_bytes_and_a_terminal_gets_escapes() {
        let line = |is_terminal| {
            let mut out = Vec::new();
            write_line(&mut out, is_terminal, &[b"\x1b[2J", b"\t", b"\x9b\r"]).unwrap();
            out
        };
        assert_eq!(line(false), b"\x1b[2J\t\x9b\r\n");
        assert_eq!(line(true), b"\\u001b[2J\t\\x9b\\r\n");
    }
}
