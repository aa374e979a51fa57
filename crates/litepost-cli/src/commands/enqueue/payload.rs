//! Reads `--payload-file`, and stops at the outbox's `max_payload_bytes`.

use std::io::Read;
use std::path::Path;

use litepost::NewPayload;
use litepost::limits::DEFAULT_MAX_PAYLOAD_BYTES;
use litepost_core::hint;
use litepost_relay::stores::OutboxLocation;

use crate::failure::CommandError;

/// Reads a payload for `outbox` from `file`, or from standard input if that is `-`.
pub(super) fn read_payload_file(file: &Path, outbox: &OutboxLocation) -> Result<NewPayload, CommandError> {
    // Neither SQLite nor PostgreSQL stores a larger value.
    const MAX_STORABLE_BYTES: i64 = 1_000_000_000;

    // If the outbox cannot be opened, writing the event reports that.
    let stored_limit = super::limits::read_stored_limits(outbox).map(|[max_payload_bytes, _]| max_payload_bytes);
    let max_bytes = stored_limit.unwrap_or(DEFAULT_MAX_PAYLOAD_BYTES).clamp(0, MAX_STORABLE_BYTES).unsigned_abs();

    // One extra byte shows that the payload is too large.
    let mut bytes = Vec::new();
    let mut read_bounded = |input: &mut dyn Read| Read::take(input, max_bytes + 1).read_to_end(&mut bytes);
    let read_result = if file == Path::new("-") {
        read_bounded(&mut std::io::stdin().lock())
    } else {
        std::fs::File::open(file).and_then(|mut input| read_bounded(&mut input))
    };
    read_result.map_err(|error| {
        CommandError::user(format!("the payload's file {} cannot be read: {error}", file.display()), "check the path")
    })?;

    if bytes.len() as u64 > max_bytes {
        return Err(CommandError::user(
            format!("the payload is larger than max_payload_bytes ({max_bytes} bytes); nothing was written"),
            hint!("send a reference to it, or raise max_payload_bytes in the configuration and run `litepost migrate`"),
        ));
    }

    Ok(match String::from_utf8(bytes) {
        Ok(text) => NewPayload::Text(text),
        Err(not_utf8) => not_utf8.into_bytes().into(),
    })
}
