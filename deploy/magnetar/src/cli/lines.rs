//! Reads the lines of a file or a pipe as payloads, in the encodings in which people save text.

use std::io::{self, BufRead, BufReader, ErrorKind, Read};

use bytes::Bytes;

/// Maximum length of a line. It is far above what a broker accepts, and only bounds the memory.
const LINE_BYTES_MAX: usize = 128 << 20;

const BUFFER_BYTES: usize = 256 << 10;

#[derive(Clone, Copy)]
enum Encoding {
    /// The first line has not been read yet.
    Unknown,
    /// Every byte but the line feed is part of a payload.
    Raw,
    /// The bytes are kept, except for a carriage return before the line feed.
    Bytes,
    Utf16(fn([u8; 2]) -> u16),
}

pub(super) struct Lines<R> {
    source: BufReader<R>,
    encoding: Encoding,
    /// Number of lines that were returned.
    count: u64,
}

impl<R: Read> Lines<R> {
    /// With `is_raw`, byte order marks and carriage returns are part of the payloads.
    pub(super) fn new(source: R, is_raw: bool) -> Self {
        let encoding = if is_raw { Encoding::Raw } else { Encoding::Unknown };
        Lines { source: BufReader::with_capacity(BUFFER_BYTES, source), encoding, count: 0 }
    }

    /// Waits for one line, and returns it together with the lines that have already arrived. The result is empty at
    /// the end of the input.
    pub(super) fn next_lines(&mut self) -> io::Result<Vec<Bytes>> {
        let mut lines = Vec::new();
        while (lines.is_empty() || self.has_line())
            && let Some(line) = self.next_line()?
        {
            lines.push(line.into());
            self.count += 1;
        }
        Ok(lines)
    }

    fn has_line(&self) -> bool {
        let buffered = self.source.buffer();
        match self.encoding {
            Encoding::Utf16(unit) => {
                buffered.as_chunks().0.iter().any(|pair| unit(*pair) == u16::from(b'\n'))
            }
            _ => buffered.contains(&b'\n'),
        }
    }

    fn next_line(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut line = Vec::new();
        self.read_more(&mut line)?;
        if matches!(self.encoding, Encoding::Unknown) {
            self.detect_encoding(&mut line)?;
        }
        if let Encoding::Utf16(unit) = self.encoding {
            line = self.finish_utf16(line, unit)?;
        }
        if line.is_empty() {
            return Ok(None);
        }
        if line.pop_if(|last| *last == b'\n').is_some() && !matches!(self.encoding, Encoding::Raw) {
            line.pop_if(|last| *last == b'\r');
        }
        Ok(Some(line))
    }

    /// Appends the bytes up to and including the next line feed. Returns false at the end of the input.
    fn read_more(&mut self, line: &mut Vec<u8>) -> io::Result<bool> {
        let room = (LINE_BYTES_MAX + 1).saturating_sub(line.len());
        let read = self.source.by_ref().take(room as u64).read_until(b'\n', line)?;
        if line.len() > LINE_BYTES_MAX {
            return Err(self.invalid("is too long for a message"));
        }
        Ok(read > 0)
    }

    /// Sets the encoding, and removes the byte order mark from the first line.
    fn detect_encoding(&mut self, line: &mut Vec<u8>) -> io::Result<()> {
        let (encoding, mark_bytes) = match line[..] {
            [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => return Err(self.invalid("is UTF-32")),
            [0xff, 0xfe, ..] => (Encoding::Utf16(u16::from_le_bytes), 2),
            [0xfe, 0xff, ..] => (Encoding::Utf16(u16::from_be_bytes), 2),
            [0xef, 0xbb, 0xbf, ..] => (Encoding::Bytes, 3),
            [b' '..=b'~', 0, b'\t'..=b'~', 0, ..] | [0, b' '..=b'~', 0, b'\t'..=b'~', ..] => {
                return Err(self.invalid("looks like UTF-16 without a byte order mark"));
            }
            _ => (Encoding::Bytes, 0),
        };
        self.encoding = encoding;
        line.drain(..mark_bytes);
        Ok(())
    }

    /// Reads the rest of a line of UTF-16, in which the byte of a line feed can be half of any character. Returns the
    /// line as UTF-8.
    fn finish_utf16(&mut self, mut line: Vec<u8>, unit: fn([u8; 2]) -> u16) -> io::Result<Vec<u8>> {
        loop {
            if line.len() % 2 == 1 {
                self.source.by_ref().take(1).read_to_end(&mut line)?;
            }
            if line.last_chunk().is_some_and(|pair| unit(*pair) == u16::from(b'\n'))
                || !self.read_more(&mut line)?
            {
                break;
            }
        }
        let (pairs, rest) = line.as_chunks();
        let text = char::decode_utf16(pairs.iter().copied().map(unit)).collect::<Result<String, _>>();
        text.ok()
            .filter(|_| rest.is_empty())
            .map(String::into_bytes)
            .ok_or_else(|| self.invalid("is not valid UTF-16"))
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
        for file in [&b"a\0b\0\r"[..], b"\0a\0b", b"\xff\xfe\0\0a\0\0\0", b"\xff\xfe\0\xd8", b"\xff\xfea"] {
            assert!(all(file, false).unwrap_err().to_string().starts_with("line 1 "), "{file:?}");
            assert_eq!(all(file, true).unwrap(), [file]);
        }
        assert_eq!(all(b"\x80\r\x01\n", false).unwrap(), [&b"\x80\r\x01"[..]]);
    }
}
