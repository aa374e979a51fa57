//! Reads lines from a file or pipe, and reports pauses and stop signals.
//!
//! Invariant: memory is bounded by the line limit, and a line that a signal cuts short is never returned.

use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use crate::clock;

const BLOCK_BYTES: usize = 1 << 18;
/// The part of the line buffer that is kept after a longer line.
const KEPT_BYTES: usize = 4 << 20;
/// How long lines from a pipe wait for a full batch.
const LINGER: Duration = Duration::from_millis(100);
/// Blocks that are still accepted after a signal: those already read, and the contents of the pipe.
const BLOCKS_AFTER_SIGNAL: u32 = 8;

pub(super) enum InputItem<'a> {
    /// A line without its line feed.
    Line(&'a [u8]),
    /// A line above the limit. The next call skips the rest of it.
    TooLong,
    /// A line for which there is no memory. The next call skips the rest of it.
    OutOfMemory,
    /// The lines read so far should be committed.
    Quiet,
    /// A signal ended the input.
    Stopped,
    End,
}

pub(super) struct LineReader {
    blocks: Receiver<io::Result<Vec<u8>>>,
    block: Vec<u8>,
    position: usize,
    line: Vec<u8>,
    line_bytes_max: usize,
    state: LineReaderState,
    /// When the lines of a pipe were last due; `None` for a file.
    due: Option<Instant>,
    stop: Arc<AtomicBool>,
    blocks_left: u32,
}

#[derive(PartialEq)]
enum LineReaderState {
    Reading,
    Returned,
    Skipping,
}

impl LineReader {
    pub(super) fn new(
        mut source: Box<dyn Read + Send>,
        is_pipe: bool,
        line_bytes_max: usize,
        stop: Arc<AtomicBool>,
    ) -> Self {
        let (sender, blocks) = sync_channel(2);
        std::thread::spawn(move || {
            let mut buffer = vec![0; BLOCK_BYTES];
            loop {
                let block = match source.read(&mut buffer) {
                    Ok(0) => return,
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                    read => read.map(|bytes| buffer[..bytes].to_vec()),
                };
                if sender.send(block).is_err() {
                    return;
                }
            }
        });
        Self {
            blocks,
            block: Vec::new(),
            position: 0,
            line: Vec::new(),
            line_bytes_max,
            state: LineReaderState::Reading,
            due: is_pipe.then(clock::start),
            stop,
            blocks_left: BLOCKS_AFTER_SIGNAL,
        }
    }

    pub(super) fn read(&mut self) -> io::Result<InputItem<'_>> {
        if self.state == LineReaderState::Returned {
            self.line.clear();
            self.line.shrink_to(KEPT_BYTES);
            self.state = LineReaderState::Reading;
        }
        loop {
            let rest = &self.block[self.position..];
            let end = memchr::memchr(b'\n', rest);
            let piece = &rest[..end.unwrap_or(rest.len())];
            if self.state == LineReaderState::Reading {
                if self.line.len() + piece.len() > self.line_bytes_max {
                    (self.line, self.state) = (Vec::new(), LineReaderState::Skipping);
                    return Ok(InputItem::TooLong);
                }
                if self.line.try_reserve(piece.len()).or_else(|_| self.line.try_reserve_exact(piece.len())).is_err() {
                    (self.line, self.state) = (Vec::new(), LineReaderState::Skipping);
                    return Ok(InputItem::OutOfMemory);
                }
                self.line.extend_from_slice(piece);
            }
            self.position += piece.len() + usize::from(end.is_some());
            match end {
                Some(_) if self.state == LineReaderState::Skipping => self.state = LineReaderState::Reading,
                Some(_) => break,
                None => match self.refill()? {
                    Some(InputItem::End) if !self.line.is_empty() => break,
                    Some(next) => return Ok(next),
                    None => {}
                },
            }
        }
        self.state = LineReaderState::Returned;
        Ok(InputItem::Line(&self.line))
    }

    /// Waits for the next block; `None` when there is more to do.
    fn refill(&mut self) -> io::Result<Option<InputItem<'static>>> {
        if self.due.is_some_and(|due| due.elapsed() >= LINGER) {
            self.due = Some(clock::start());
            return Ok(Some(InputItem::Quiet));
        }
        let is_stopping = self.stop.load(Ordering::Relaxed);
        if is_stopping && self.blocks_left == 0 {
            return Ok(Some(InputItem::Stopped));
        }
        self.blocks_left -= u32::from(is_stopping);
        match self.blocks.recv_timeout(if is_stopping { 4 * LINGER } else { LINGER }) {
            Ok(block) => (self.block, self.position) = (block?, 0),
            Err(RecvTimeoutError::Timeout) if !is_stopping => {}
            Err(RecvTimeoutError::Timeout) => return Ok(Some(InputItem::Stopped)),
            Err(RecvTimeoutError::Disconnected) => return Ok(Some(InputItem::End)),
        }
        Ok(None)
    }
}
