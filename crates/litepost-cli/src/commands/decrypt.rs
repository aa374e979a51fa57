//! `litepost decrypt`: opens a payload that a destination's `encryption` has closed.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::PathBuf;

use clap::Args;
use litepost_relay::seal::{self, EncryptionKey};

use crate::failure::CommandError;
use crate::output;

const EXAMPLES: &str = "\
Examples:
  litepost decrypt --key 2026-11=payload.key < payload.jwe            print the original payload
  litepost decrypt --key old=a.key --key new=b.key < payload.jwe      use whichever key the payload names
  litepost decrypt --header --key 2026-11=payload.key < payload.jwe   print the event ID, topic and media type";

/// Open a payload that was encrypted for a destination.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct DecryptCommand {
    /// A key ID and the file with its key (32 bytes in base64); repeat during key rotation
    #[arg(long = "key", value_name = "ID=FILE", required = true, value_parser = key_file)]
    keys: Vec<(String, PathBuf)>,
    /// Reject the payload unless it belongs to this event
    #[arg(long, value_name = "ID", allow_hyphen_values = true)]
    event_id: Option<String>,
    /// Print the authenticated header as JSON instead of the payload
    #[arg(long)]
    header: bool,
}

fn key_file(text: &str) -> Result<(String, PathBuf), String> {
    match text.split_once('=') {
        Some((id, file)) if !id.is_empty() && !file.is_empty() => Ok((id.into(), file.into())),
        _ => Err("expected ID=FILE".into()),
    }
}

/// Reads stdin, writes stdout.
pub(crate) fn run(command: &DecryptCommand) -> Result<(), CommandError> {
    let mut keys = BTreeMap::new();
    for (id, file) in &command.keys {
        let text = crate::secret_file::read(file).map_err(|error| {
            CommandError::user(format!("{} cannot be read: {error}", file.display()), "check the path after the =")
        })?;
        let key = EncryptionKey::parse(&text.into()).map_err(|error| {
            CommandError::user(format!("{}: {error}", file.display()), "check the contents of the key file")
        })?;
        keys.insert(id.clone(), key);
    }
    let mut token = String::new();
    std::io::stdin().lock().read_to_string(&mut token).map_err(|error| {
        CommandError::user(format!("cannot read stdin as text: {error}"), "pass the payload exactly as it was received")
    })?;
    let (header, payload) = seal::open(&keys, &token).map_err(|error| {
        CommandError::user(error.to_string(), "pass the payload exactly as it was received, with the key that it names")
    })?;
    if let Some(id) = command.event_id.as_ref().filter(|id| **id != header.id) {
        let message = format!("the payload belongs to the event {:?}, not to {id:?}", header.id);
        return Err(CommandError::user(message, "do not trust this message: its payload was taken from another event"));
    }
    if command.header {
        return output::json(&header);
    }
    output::bytes(&payload)
}
