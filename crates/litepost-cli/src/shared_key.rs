//! Keeps a command with `--key` from acting on several tenants' files, where one key names unrelated things.
//!
//! The tables of a `db_dir` belong to one application, so they share their keys.

use clap::Args;
use litepost_core::{Argument, Hint, hint, quoted};

use crate::failure::CommandError;
use crate::operation_args::AuditArgs;
use crate::places::SelectedOutbox;
use crate::replicas::abbreviate_list;

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct AllFilesArgs {
    /// Act on every file in which --key matches, also if there are several
    #[arg(long)]
    all_files: bool,
}

impl AllFilesArgs {
    pub(crate) fn to_flag(self) -> Option<Argument> {
        self.all_files.then(|| Argument::word("--all-files"))
    }

    /// The names of the files in which `key` matches, if there are several and the user has not asked for all.
    pub(crate) fn find_ambiguity(
        self,
        key: Option<&str>,
        outboxes: &[&SelectedOutbox],
        mut matches: impl FnMut(&SelectedOutbox) -> Result<bool, CommandError>,
    ) -> Result<Option<AmbiguousKey>, CommandError> {
        let tenants: Vec<_> = outboxes.iter().filter(|outbox| !outbox.is_table()).collect();
        let Some(key) = key.filter(|_| !self.all_files && tenants.len() > 1) else { return Ok(None) };

        let mut files = Vec::new();
        for outbox in tenants {
            if matches(outbox)? {
                files.push(outbox.location.to_string());
            }
        }
        Ok((files.len() > 1).then(|| AmbiguousKey { key: key.to_owned(), files }))
    }
}

pub(crate) struct AmbiguousKey {
    key: String,
    files: Vec<String>,
}

impl AmbiguousKey {
    /// The refusal of the command `name`. Its `arguments` lack its outboxes and `audit`.
    pub(crate) fn into_error(self, name: &str, mut arguments: Vec<Argument>, audit: &AuditArgs) -> CommandError {
        let Self { key, files } = self;
        let audit_values = [("--reason", &audit.reason), ("--actor", &audit.actor)].into_iter();
        arguments.extend(audit_values.filter_map(|(flag, value)| Some(Argument::Joined(flag.into(), value.clone()?))));
        arguments.extend(audit.dry_run.then(|| Argument::word("--dry-run")));
        let command_with = |last| Hint::default().then_command(name, arguments.iter().cloned().chain([last]));

        let for_one = command_with(Argument::Joined("--database".into(), files[0].clone()));
        CommandError::user(
            format!("the key {} matches in {} files: {}", quoted(&key), files.len(), abbreviate_list(&files)),
            hint!("name one, as in {for_one}, or run {}", command_with(Argument::word("--all-files"))),
        )
    }
}
