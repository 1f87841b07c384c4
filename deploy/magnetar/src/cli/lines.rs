//! Reads the lines of a file or a pipe as payloads, in the encodings in which people save text.

use std::io::{self, BufRead, BufReader, ErrorKind, Read};

use bytes::Bytes;
use encoding_rs_io::{DecodeReaderBytes, DecodeReaderBytesBuilder};

/// Maximum length of a line. It is far above what a broker accepts, and only bounds the memory.
const LINE_BYTES_MAX: usize = 128 << 20;

const BUFFER_BYTES: usize = 256 << 10;

pub(super) struct Lines<R> {
    source: BufReader<DecodeReaderBytes<R, Vec<u8>>>,
    is_raw: bool,
    /// Number of lines that were returned.
    count: u64,
}

impl<R: Read> Lines<R> {
    /// With `is_raw`, byte order marks and carriage returns are part of the payloads.
    pub(super) fn new(source: R, is_raw: bool) -> Self {
        let decoded = DecodeReaderBytesBuilder::new()
            .bom_sniffing(!is_raw)
            .strip_bom(!is_raw)
            .utf8_passthru(true)
            .build(source);
        Lines { source: BufReader::with_capacity(BUFFER_BYTES, decoded), is_raw, count: 0 }
    }

    /// Waits for one line, and returns it together with the lines that have already arrived. The result is empty at
    /// the end of the input.
    pub(super) fn next_lines(&mut self) -> io::Result<Vec<Bytes>> {
        let mut lines = Vec::new();
        while (lines.is_empty() || self.source.buffer().contains(&b'\n'))
            && let Some(line) = self.next_line()?
        {
            lines.push(line.into());
            self.count += 1;
        }
        Ok(lines)
    }

    fn next_line(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut line = Vec::new();
        if self.source.by_ref().take(LINE_BYTES_MAX as u64 + 1).read_until(b'\n', &mut line)? == 0 {
            return Ok(None);
        }
        if line.len() > LINE_BYTES_MAX {
            return Err(self.invalid("is too long for a message"));
        }
        if self.count == 0 && !self.is_raw && line.contains(&0) {
            return Err(self.invalid("has a zero byte, so it is not text"));
        }
        if line.pop_if(|last| *last == b'\n').is_some() && !self.is_raw {
            line.pop_if(|last| *last == b'\r');
        }
        Ok(Some(line))
    }

    fn invalid(&self, reason: &str) -> io::Error {
        let advice =
            "save the file as UTF-8 with one message on each line, or pass --raw to publish its bytes";
        io::Error::new(ErrorKind::InvalidData, format!("line {} {reason}; {advice}", self.count + 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A pipe that delivers one byte at a time, and fails where a real one would wait for more.
    struct Trickle<'a>(&'a [u8]);

    impl Read for Trickle<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            assert!(!self.0.is_empty(), "the reader waits for more than the line");
            self.0.read(&mut buffer[..1])
        }
    }

    fn all(bytes: &[u8], is_raw: bool) -> io::Result<Vec<Bytes>> {
        let mut lines = Lines::new(bytes, is_raw);
        let mut all = Vec::new();
        loop {
            match lines.next_lines()? {
                more if more.is_empty() => return Ok(all),
                more => all.extend(more),
            }
        }
    }

    fn encodings(text: &str) -> Vec<Vec<u8>> {
        let endings = [text.to_owned(), text.replace('\n', "\r\n")];
        let forms = |text: String| {
            let marked = format!("\u{feff}{text}");
            let utf16 = |bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(bytes).collect();
            [utf16(u16::to_le_bytes), utf16(u16::to_be_bytes), marked.into_bytes(), text.into_bytes()]
        };
        endings.into_iter().flat_map(forms).collect()
    }

    #[test]
    fn every_encoding_and_line_ending_gives_the_same_payloads() {
        // In UTF-16, each character of the third line has the byte of a line feed.
        let expected = ["{\"a\":\"é😀\"}", "", "\u{a0a}\u{10a}\u{a00}\u{100}", "last"];
        for file in [expected.join("\n"), expected.join("\n") + "\n"].iter().flat_map(|text| encodings(text))
        {
            assert_eq!(all(&file, false).unwrap(), expected, "{file:?}");
        }
        for file in &encodings("") {
            assert!(all(file, false).unwrap().is_empty());
        }
    }

    #[test]
    fn a_line_of_a_pipe_is_returned_without_waiting_for_the_next() {
        for pipe in encodings("one\n") {
            assert_eq!(Lines::new(Trickle(&pipe), false).next_lines().unwrap(), ["one"]);
        }
    }

    #[test]
    fn a_doubtful_file_is_rejected_unless_its_bytes_are_asked_for() {
        for file in [&b"a\0b\0\r"[..], b"\0a\0b", b"\xff\xfe\0\0a\0\0\0"] {
            assert!(all(file, false).unwrap_err().to_string().starts_with("line 1 "), "{file:?}");
            assert_eq!(all(file, true).unwrap(), [file]);
        }
        assert_eq!(all(b"\x80\r\x01\n", false).unwrap(), [&b"\x80\r\x01"[..]]);
    }
}
