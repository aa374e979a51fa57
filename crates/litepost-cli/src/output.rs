//! stdout: lines, JSON and tables.
//!
//! Used by every command that answers. Invariants: a reader that goes away ends the output, but neither the work nor a
//! finding; any other failure to write is told; no line can control a terminal.

use std::io::{self, BufWriter, IsTerminal as _, Write};

use comfy_table::{ContentArrangement, Table, presets};
use litepost_relay::sinks::terminal;
pub(crate) use litepost_store::text::{age, agreeing, size};
use serde::Serialize;

use crate::failure::CommandError;

pub(crate) struct BufferedStdout {
    inner: BufWriter<io::StdoutLock<'static>>,
    has_lines: bool,
    is_terminal: bool,
    ends_with_reader: bool,
}

impl BufferedStdout {
    /// Takes stdout.
    pub(crate) fn new() -> Self {
        let inner = BufWriter::with_capacity(1 << 16, io::stdout().lock());
        Self { inner, has_lines: false, is_terminal: io::stdout().is_terminal(), ends_with_reader: false }
    }

    /// Takes stdout for a command that only prints, and so ends when its reader has gone.
    pub(crate) fn until_closed() -> Self {
        Self { ends_with_reader: true, ..Self::new() }
    }

    /// One line, escaped. Text from an event or a destination needs [`harmless`] too, which also escapes line breaks.
    pub(crate) fn line(&mut self, text: impl std::fmt::Display) -> Result<(), CommandError> {
        self.has_lines = true;
        let written = writeln!(self.inner, "{}", terminal::escape(&text.to_string()));
        self.check(written)
    }

    /// A line that a program must get byte for byte. It is escaped only on a terminal.
    pub(crate) fn exact_line(&mut self, text: &str) -> Result<(), CommandError> {
        self.has_lines = true;
        self.bytes(text.as_bytes())?;
        self.bytes(b"\n")
    }

    /// Whether [`BufferedStdout::line`] was called.
    pub(crate) fn has_lines(&self) -> bool {
        self.has_lines
    }

    /// Bytes as they are, except that a terminal gets them as escaped text.
    pub(crate) fn bytes(&mut self, bytes: &[u8]) -> Result<(), CommandError> {
        let written = if self.is_terminal {
            self.inner.write_all(terminal::escape(&String::from_utf8_lossy(bytes)).as_bytes())
        } else {
            self.inner.write_all(bytes)
        };
        self.check(written)
    }

    /// A document, indented on a terminal and on one line elsewhere.
    pub(crate) fn json(&mut self, document: &impl Serialize) -> Result<(), CommandError> {
        let text =
            if self.is_terminal { serde_json::to_string_pretty(document) } else { serde_json::to_string(document) };
        let text = text.map_err(|error| {
            CommandError::unexpected(format!("cannot serialize the output: {error}"), "report this as a bug")
        })?;
        self.line(text)
    }

    /// What was written so far goes out now.
    pub(crate) fn flush(&mut self) -> Result<(), CommandError> {
        let written = self.inner.flush();
        self.check(written)
    }

    fn check(&self, written: io::Result<()>) -> Result<(), CommandError> {
        match written {
            Err(error) if self.ends_with_reader || error.kind() != io::ErrorKind::BrokenPipe => Err(fault(&error)),
            _ => Ok(()),
        }
    }
}

/// Prints one document and nothing else.
pub(crate) fn json(document: &impl Serialize) -> Result<(), CommandError> {
    let mut out = BufferedStdout::new();
    out.json(document)?;
    out.flush()
}

/// Prints one line and nothing else.
pub(crate) fn line(text: impl std::fmt::Display) -> Result<(), CommandError> {
    let mut out = BufferedStdout::new();
    out.line(text)?;
    out.flush()
}

/// Prints each line at once, for a command that goes on working. A failure to print is kept for the end.
#[derive(Default)]
pub(crate) struct ProgressLines {
    failure: Option<CommandError>,
}

impl ProgressLines {
    pub(crate) fn print(&mut self, text: impl std::fmt::Display) {
        if self.failure.is_none() {
            self.failure = line(text).err();
        }
    }

    pub(crate) fn finish(self) -> Result<(), CommandError> {
        self.failure.map_or(Ok(()), Err)
    }
}

/// Prints bytes and nothing else.
pub(crate) fn bytes(bytes: &[u8]) -> Result<(), CommandError> {
    let mut out = BufferedStdout::new();
    out.bytes(bytes)?;
    out.flush()
}

fn fault(error: &io::Error) -> CommandError {
    if error.kind() == io::ErrorKind::BrokenPipe {
        CommandError::BrokenPipe
    } else {
        CommandError::unexpected(
            format!("stdout cannot be written: {error}"),
            "check where the output goes (is the disk full?)",
        )
    }
}

/// A table without borders that fits the terminal. Elsewhere each row is one line, for `grep` and `awk`.
pub(crate) fn table<'a>(head: impl IntoIterator<Item = &'a str>) -> Table {
    let arrangement =
        if io::stdout().is_terminal() { ContentArrangement::Dynamic } else { ContentArrangement::Disabled };
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(arrangement).set_header(Vec::from_iter(head));
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table
}

/// A table that keeps each row on one line, so that scripts can read it by columns.
pub(crate) fn unwrapped_table<'a>(head: impl IntoIterator<Item = &'a str>) -> Table {
    let mut table = table(head);
    table.set_content_arrangement(ContentArrangement::Disabled);
    table
}

/// A topic, key or type as a cell of such a table: `-` if it is empty, and shortened, because one long value widens every row.
pub(crate) fn cell(text: &str) -> String {
    const CHARS_MAX: usize = 100;
    if text.is_empty() { "-".into() } else { harmless(&litepost_store::text::clip(text, CHARS_MAX)) }
}

/// A table's text without spaces at line ends.
pub(crate) fn trimmed(table: &Table) -> String {
    table.to_string().lines().map(str::trim_end).collect::<Vec<_>>().join("\n")
}

/// Text from an event or a file as a terminal may show it: on one line, with control and bidirectional characters
/// escaped, so that no payload can move the cursor, change the colours or reorder the text.
pub(crate) fn harmless(text: &str) -> String {
    text.chars().fold(String::with_capacity(text.len()), |mut out, c| {
        if terminal::is_unsafe(c) {
            out.extend(c.escape_default());
        } else {
            out.push(c);
        }
        out
    })
}

/// What begins a line about `outbox`: its name if it is one of several, and otherwise nothing.
pub(crate) fn outbox_prefix(outbox: impl std::fmt::Display, is_one_of_several: bool) -> String {
    if is_one_of_several { harmless(&format!("{outbox}: ")) } else { String::new() }
}

/// What ends a line about `outbox`: its name if it is one of several, and otherwise nothing.
pub(crate) fn outbox_suffix(outbox: impl std::fmt::Display, is_one_of_several: bool) -> String {
    if is_one_of_several { harmless(&format!(" ({outbox})")) } else { String::new() }
}

/// `1 event`, `2 events`.
pub(crate) fn count(number: impl std::fmt::Display, noun: &str) -> String {
    agreeing(number, noun, &format!("{noun}s"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ages_have_one_unit() {
        let shown = [-5, 0, 999, 1_000, 119_999, 120_000, 7_200_000, 172_800_000].map(age);
        assert_eq!(shown, ["0 ms", "0 ms", "999 ms", "1 s", "119 s", "2 min", "2 h", "2 d"]);
    }

    #[test]
    fn sizes_have_one_unit() {
        assert_eq!(
            [-1, 4_096, 10_240, 10_485_760, 1_i64 << 40].map(size),
            ["0 B", "4096 B", "10 KiB", "10 MiB", "1024 GiB"]
        );
    }

    #[test]
    fn no_payload_moves_the_cursor() {
        assert_eq!(harmless("a\u{1b}[31mb\n"), "a\\u{1b}[31mb\\n");
        assert_eq!(harmless("a\u{202e}b\u{2066}"), "a\\u{202e}b\\u{2066}");
        assert_eq!(harmless("grün"), "grün");
    }
}
