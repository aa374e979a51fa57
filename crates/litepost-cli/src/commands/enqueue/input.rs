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
const RETAINED_BUFFER_BYTES: usize = 4 << 20;
/// How long lines from a pipe wait for a full batch.
const MAX_BATCH_WAIT: Duration = Duration::from_millis(100);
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
    CommitDue,
    /// A signal ended the input.
    Stopped,
    End,
}

pub(super) struct LineReader {
    block_receiver: Receiver<io::Result<Vec<u8>>>,
    block: Vec<u8>,
    block_offset: usize,
    line: Vec<u8>,
    max_line_bytes: usize,
    state: LineReaderState,
    /// When [`InputItem::CommitDue`] was last returned, or reading began; `None` for a file.
    last_commit_request: Option<Instant>,
    stop_requested: Arc<AtomicBool>,
    blocks_left_after_signal: u32,
}

#[derive(PartialEq)]
enum LineReaderState {
    Reading,
    LineReturned,
    SkippingLine,
}

impl LineReader {
    /// Starts a thread that reads `source` in blocks, so that waiting for input can time out.
    pub(super) fn new(
        mut source: Box<dyn Read + Send>,
        is_pipe: bool,
        max_line_bytes: usize,
        stop_requested: Arc<AtomicBool>,
    ) -> Self {
        let (sender, block_receiver) = sync_channel(2);
        std::thread::spawn(move || {
            let mut buffer = vec![0; BLOCK_BYTES];
            loop {
                let block = match source.read(&mut buffer) {
                    Ok(0) => return,
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                    result => result.map(|byte_count| buffer[..byte_count].to_vec()),
                };
                if sender.send(block).is_err() {
                    return;
                }
            }
        });

        Self {
            block_receiver,
            block: Vec::new(),
            block_offset: 0,
            line: Vec::new(),
            max_line_bytes,
            state: LineReaderState::Reading,
            last_commit_request: is_pipe.then(clock::start),
            stop_requested,
            blocks_left_after_signal: BLOCKS_AFTER_SIGNAL,
        }
    }

    /// Returns the next line, or the reason why there is none. The last line needs no line feed.
    pub(super) fn read(&mut self) -> io::Result<InputItem<'_>> {
        if self.state == LineReaderState::LineReturned {
            self.line.clear();
            self.line.shrink_to(RETAINED_BUFFER_BYTES);
            self.state = LineReaderState::Reading;
        }

        loop {
            let unread = &self.block[self.block_offset..];
            let newline_index = memchr::memchr(b'\n', unread);
            let line_part = &unread[..newline_index.unwrap_or(unread.len())];

            if self.state == LineReaderState::Reading {
                if self.line.len() + line_part.len() > self.max_line_bytes {
                    self.line = Vec::new();
                    self.state = LineReaderState::SkippingLine;
                    return Ok(InputItem::TooLong);
                }

                // An exact reservation may succeed where the usual doubling does not.
                let reservation =
                    self.line.try_reserve(line_part.len()).or_else(|_| self.line.try_reserve_exact(line_part.len()));
                if reservation.is_err() {
                    self.line = Vec::new();
                    self.state = LineReaderState::SkippingLine;
                    return Ok(InputItem::OutOfMemory);
                }
                self.line.extend_from_slice(line_part);
            }

            self.block_offset += line_part.len() + usize::from(newline_index.is_some());
            match newline_index {
                Some(_) if self.state == LineReaderState::SkippingLine => self.state = LineReaderState::Reading,
                Some(_) => break,
                None => match self.receive_block()? {
                    Some(InputItem::End) if !self.line.is_empty() => break,
                    Some(item) => return Ok(item),
                    None => {}
                },
            }
        }

        self.state = LineReaderState::LineReturned;
        Ok(InputItem::Line(&self.line))
    }

    /// Waits briefly for the next block. Returns an item that the caller must pass on, or `None` if it should continue
    /// reading.
    fn receive_block(&mut self) -> io::Result<Option<InputItem<'static>>> {
        // Lines from a pipe are committed at intervals, even if the batch is not full. A file has no such timer.
        if self.last_commit_request.is_some_and(|requested_at| requested_at.elapsed() >= MAX_BATCH_WAIT) {
            self.last_commit_request = Some(clock::start());
            return Ok(Some(InputItem::CommitDue));
        }

        // After a signal, a few more blocks are accepted: those already read, and the contents of the pipe.
        let is_stopping = self.stop_requested.load(Ordering::Relaxed);
        if is_stopping && self.blocks_left_after_signal == 0 {
            return Ok(Some(InputItem::Stopped));
        }
        self.blocks_left_after_signal -= u32::from(is_stopping);

        // After a signal, a timeout ends the input, so wait longer.
        let timeout = if is_stopping { 4 * MAX_BATCH_WAIT } else { MAX_BATCH_WAIT };
        match self.block_receiver.recv_timeout(timeout) {
            Ok(block) => {
                self.block = block?;
                self.block_offset = 0;
            }
            Err(RecvTimeoutError::Timeout) if !is_stopping => {}
            Err(RecvTimeoutError::Timeout) => return Ok(Some(InputItem::Stopped)),
            Err(RecvTimeoutError::Disconnected) => return Ok(Some(InputItem::End)),
        }
        Ok(None)
    }
}
