//! Checks that the file and its journal can be written.

use std::path::Path;

use litepost::location::directory;
use litepost::platform::check_writable;

use crate::inspect::InspectionFinding;

/// Checks that the file at `path` and its journal can be written. `sync` is the setting of that name.
pub(super) fn findings(path: &Path, sync: bool) -> Vec<InspectionFinding> {
    let display_path = path.display();
    let mut findings = Vec::new();

    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    if !path.exists() {
        findings.push(match folder {
            Some(folder) if !folder.is_dir() => InspectionFinding::broken(
                format!("{display_path}: the directory {} does not exist", folder.display()),
                "create the directory",
            ),
            _ => InspectionFinding::creates(format!("the file {display_path}")),
        });
    } else if let Err(error) = std::fs::OpenOptions::new().append(true).open(path) {
        findings.push(InspectionFinding::broken(
            format!("{display_path} cannot be written: {error}"),
            "check its permissions",
        ));
    } else if let Err(error) = check_writable(directory(path)) {
        let message = format!(
            "{display_path} can have no journal, because its directory cannot be written ({error}): a crash around a rotation may \
             repeat lines, and equal lines of two outboxes count as one"
        );
        findings.push(InspectionFinding {
            hint: "let the relay's user write to the directory".into(),
            ..InspectionFinding::found(message)
        });
    }

    if !sync {
        let message = "sync = false: a power cut may lose acknowledged events";
        findings.push(InspectionFinding::weaker(message, "set sync = true"));
    }
    findings
}
