//! Keeps a command with `--key` from acting on several tenants' files, where one key names unrelated things.
//!
//! The tables of a `db_dir` belong to one application, so they share their keys.

use clap::Args;

use crate::failure::CommandError;
use crate::hints::quoted;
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
    pub(crate) fn to_flag(self) -> Option<String> {
        self.all_files.then(|| "--all-files".to_owned())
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
    /// The refusal of `command`, which is the command line without `litepost`, its outboxes and `audit`.
    pub(crate) fn into_error(self, command: &str, audit: &AuditArgs) -> CommandError {
        let Self { key, files } = self;
        let audit_flags = [("reason", &audit.reason), ("actor", &audit.actor)]
            .into_iter()
            .filter_map(|(name, value)| Some(format!("--{name}={}", quoted(value.as_ref()?))))
            .chain(audit.dry_run.then(|| "--dry-run".to_owned()));
        let command = std::iter::once(format!("litepost {command}")).chain(audit_flags).collect::<Vec<_>>().join(" ");

        CommandError::user(
            format!("the key {} matches in {} files: {}", quoted(&key), files.len(), abbreviate_list(&files)),
            format!("name one, as in `{command} --database={}`, or run `{command} --all-files`", quoted(&files[0])),
        )
    }
}
