//! `status --target`: the sources as their target knows them, including devices and files that are gone.

use litepost_replicate::destination::TargetAddress;

use crate::failure::CommandError;
use crate::output::{self, BufferedStdout, harmless};

const SHOWN_MAX: usize = 20;

/// Lists the sources that have been silent for longest first.
pub(super) fn run(url: &str, json: bool) -> Result<(), CommandError> {
    let mut sources = TargetAddress::parse(url)?.sources()?;
    if json {
        return output::json(&serde_json::json!({ "sources": sources }));
    }
    sources.sort_by_key(|source| std::cmp::Reverse(source.last_commit_age_ms.unwrap_or(i64::MAX)));
    let uncopied = sources.iter().filter(|source| source.last_commit_age_ms.is_none()).count();
    let mut out = BufferedStdout::new();
    out.line(format_args!("{}, {uncopied} not copied yet", output::count(sources.len(), "source")))?;
    let mut table = output::table(["SOURCE", "LAST COMMIT"]);
    for source in sources.iter().take(SHOWN_MAX) {
        let age = source.last_commit_age_ms.map_or_else(|| "none".to_owned(), |ms| format!("{} ago", output::age(ms)));
        table.add_row([harmless(&source.name), age]);
    }
    if !sources.is_empty() {
        out.line(format_args!("\n{}", output::trimmed(&table)))?;
    }
    if sources.len() > SHOWN_MAX {
        out.line(format_args!("and {} more; --json lists them all", sources.len() - SHOWN_MAX))?;
    }
    out.flush()
}
