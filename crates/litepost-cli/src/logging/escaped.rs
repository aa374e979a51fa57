//! Escapes control and bidirectional characters in both formats of the log.

use std::{fmt, io};

use litepost_relay::sinks::terminal::escape;
use tracing::field::{Field, Visit};
use tracing_subscriber::field::{RecordFields, VisitOutput as _};
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::{DefaultVisitor, Writer};

/// Standard error for the JSON format, which leaves most of these characters as they are. Each write is a whole line.
pub(super) struct EscapedStderr;

impl io::Write for EscapedStderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        io::stderr().write_all(escape(&String::from_utf8_lossy(line)).as_bytes()).map(|()| line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

/// The fields of the terminal format. Its lines contain colours, so only the values can be escaped.
pub(super) struct EscapedFields;

impl<'w> FormatFields<'w> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, writer: Writer<'w>, fields: R) -> fmt::Result {
        let is_first_field = true;
        let mut visitor = EscapingVisitor { inner: DefaultVisitor::new(writer, is_first_field) };
        fields.record(&mut visitor);
        visitor.inner.finish()
    }
}

struct EscapingVisitor<'w> {
    inner: DefaultVisitor<'w>,
}

impl Visit for EscapingVisitor<'_> {
    /// Further lines, as of a traceback, are indented so that they cannot pass for entries of the log.
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let text = escape(&format!("{value:?}")).replace('\n', "\n    ");
        self.inner.record_debug(field, &format_args!("{text}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            "message" => self.record_debug(field, &format_args!("{value}")),
            "traceback" => self.record_debug(field, &format_args!("\n{}", value.trim_end())),
            // Escaped quotes and backslashes would change a command's arguments.
            _ if value.contains(concat!('`', "litepost ")) => self.record_debug(field, &format_args!("\"{value}\"")),
            _ => self.record_debug(field, &value),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_traceback_has_real_lines_and_no_other_control_character() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let log =
            tracing_subscriber::fmt().with_ansi(false).with_writer(file.reopen().unwrap()).fmt_fields(EscapedFields);
        let text = "Traceback:\n  File \"a.py\"\u{1b}[2J\r\n";
        tracing::subscriber::with_default(log.finish(), || tracing::warn!(error = text, traceback = text, "failed"));
        let written = std::fs::read_to_string(file.path()).unwrap();
        assert!(written.contains("traceback=\n    Traceback:\n      File \"a.py\""), "{written}");
        assert!(written.lines().count() == 3 && !written.contains(['\u{1b}', '\r']), "{written}");
    }
}
