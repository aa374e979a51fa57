//! The output of a command that works in chunks: its progress, and a JSON list of any length.
//!
//! Invariants: memory does not grow with the list; a failure to print does not stop the work, and is reported after it.

use std::cell::Cell;
use std::io::{IsTerminal as _, Write as _};

use serde_json::Value;

use crate::failure::CommandError;
use crate::output::{self, BufferedStdout};

/// A longer list is printed as it grows, and so is not indented on a terminal.
const MAX_BUFFERED_ITEMS: usize = 1_000;

/// A reporter that shows progress on standard error if that is a terminal, and erases it at the end.
pub(crate) fn progress_reporter() -> impl Fn(i64, i64) + Send {
    let is_terminal = std::io::stderr().is_terminal();
    let is_shown = Cell::new(false);

    move |done_count, total_count| {
        let was_shown = is_shown.replace(is_terminal && done_count < total_count);
        if was_shown || is_shown.get() {
            let text =
                if done_count < total_count { format!("{done_count} of {total_count} done") } else { String::new() };
            // The cursor returns to the start of the line, so that other output overwrites it.
            let _ = write!(std::io::stderr(), "\r{text:<32}\r");
        }
    }
}

/// A JSON object with one list that is filled in chunks.
pub(crate) struct JsonList {
    field_name: &'static str,
    buffered_items: Vec<Value>,
    is_streaming: bool,
    print_result: Result<(), CommandError>,
}

impl JsonList {
    pub(crate) fn new(field_name: &'static str) -> Self {
        Self { field_name, buffered_items: Vec::new(), is_streaming: false, print_result: Ok(()) }
    }

    /// Adds items, and prints the buffer when it is full. An error in printing is kept for [`JsonList::finish`].
    pub(crate) fn extend(&mut self, items: impl IntoIterator<Item = Value>) {
        self.buffered_items.extend(items);
        if self.buffered_items.len() > MAX_BUFFERED_ITEMS {
            let items = std::mem::take(&mut self.buffered_items);
            if self.print_result.is_ok() {
                self.print_result = self.stream_items(&items);
            }
        }
    }

    /// Prints `items`. The very first one is preceded by the start of the object and of its list.
    fn stream_items(&mut self, items: &[Value]) -> Result<(), CommandError> {
        let mut out = BufferedStdout::new();
        for item in items {
            let text =
                if self.is_streaming { format!(",{item}") } else { format!("{{\"{}\":[{item}", self.field_name) };
            self.is_streaming = true;
            out.bytes(text.as_bytes())?;
        }
        out.flush()
    }

    /// Ends the list, and adds the fields of the object `other_fields`, which must not be empty.
    pub(crate) fn finish(mut self, mut other_fields: Value) -> Result<(), CommandError> {
        let items = std::mem::take(&mut self.buffered_items);
        if !self.is_streaming {
            other_fields[self.field_name] = items.into();
            return output::json(&other_fields);
        }

        // Returns the error of an earlier print, if there was one.
        std::mem::replace(&mut self.print_result, Ok(()))?;
        self.stream_items(&items)?;
        // The fields continue the open object, so their own opening brace gives way to the end of the list.
        output::line(other_fields.to_string().replacen('{', "],", 1))
    }
}
