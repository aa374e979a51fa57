//! Reads `--payload-file`, and stops at the outbox's `max_payload_bytes`.

use std::io::Read;
use std::path::Path;

use litepost::NewPayload;
use litepost::limits::DEFAULT_MAX_PAYLOAD_BYTES;
use litepost_relay::stores::OutboxLocation;

use crate::failure::CommandError;

/// Reads a payload for `outbox` from `file`, or from standard input if that is `-`.
pub(super) fn read(file: &Path, outbox: &OutboxLocation) -> Result<NewPayload, CommandError> {
    // If the outbox cannot be opened, writing the event reports that.
    let limit = super::limits::stored(outbox).map(|[payload, _]| payload);
    // Neither database stores a larger value.
    let limit = limit.unwrap_or(DEFAULT_MAX_PAYLOAD_BYTES).clamp(0, 1_000_000_000).unsigned_abs();
    let mut bytes = Vec::new();
    let mut read = |input: &mut dyn Read| Read::take(input, limit + 1).read_to_end(&mut bytes);
    let read = if file == Path::new("-") {
        read(&mut std::io::stdin().lock())
    } else {
        std::fs::File::open(file).and_then(|mut input| read(&mut input))
    };
    read.map_err(|error| {
        CommandError::user(format!("the payload's file {} cannot be read: {error}", file.display()), "check the path")
    })?;
    if bytes.len() as u64 > limit {
        return Err(CommandError::user(
            format!("the payload is larger than max_payload_bytes ({limit} bytes); nothing was written"),
            "send a reference to it, or raise max_payload_bytes in the configuration and run `litepost migrate`",
        ));
    }
    Ok(match String::from_utf8(bytes) {
        Ok(text) => NewPayload::Text(text),
        Err(error) => error.into_bytes().into(),
    })
}
