//! The output of a command that works in chunks: its progress, and a JSON list of any length.
//!
//! Invariants: memory does not grow with the list; a failure to print does not stop the work, and is reported after it.

use std::cell::Cell;
use std::io::{IsTerminal as _, Write as _};

use serde_json::Value;

use crate::failure::CommandError;
use crate::output::{self, BufferedStdout};

/// A longer list is printed as it grows, and so is not indented on a terminal.
const BUFFERED_MAX: usize = 1_000;

/// A reporter that shows progress on standard error if that is a terminal, and erases it at the end.
pub(crate) fn progress() -> impl Fn(i64, i64) + Send {
    let (is_terminal, is_shown) = (std::io::stderr().is_terminal(), Cell::new(false));
    move |done, total| {
        let was_shown = is_shown.replace(is_terminal && done < total);
        if was_shown || is_shown.get() {
            let text = if done < total { format!("{done} of {total} done") } else { String::new() };
            // The cursor returns to the start of the line, so that other output overwrites it.
            let _ = write!(std::io::stderr(), "\r{text:<32}\r");
        }
    }
}

/// A JSON object with one list that is filled in chunks.
pub(crate) struct JsonList {
    name: &'static str,
    buffered: Vec<Value>,
    is_streaming: bool,
    printed: Result<(), CommandError>,
}

impl JsonList {
    pub(crate) fn new(name: &'static str) -> Self {
        Self { name, buffered: Vec::new(), is_streaming: false, printed: Ok(()) }
    }

    pub(crate) fn extend(&mut self, items: impl IntoIterator<Item = Value>) {
        self.buffered.extend(items);
        if self.buffered.len() > BUFFERED_MAX {
            let items = std::mem::take(&mut self.buffered);
            if self.printed.is_ok() {
                self.printed = self.print(&items);
            }
        }
    }

    fn print(&mut self, items: &[Value]) -> Result<(), CommandError> {
        let mut out = BufferedStdout::new();
        for item in items {
            let text = if self.is_streaming { format!(",{item}") } else { format!("{{\"{}\":[{item}", self.name) };
            self.is_streaming = true;
            out.bytes(text.as_bytes())?;
        }
        out.flush()
    }

    /// Ends the list, and adds the fields of the object `rest`, which must not be empty.
    pub(crate) fn finish(mut self, mut rest: Value) -> Result<(), CommandError> {
        let items = std::mem::take(&mut self.buffered);
        if !self.is_streaming {
            rest[self.name] = items.into();
            return output::json(&rest);
        }
        std::mem::replace(&mut self.printed, Ok(()))?;
        self.print(&items)?;
        output::line(rest.to_string().replacen('{', "],", 1))
    }
}
