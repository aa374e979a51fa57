//! Checks that the file and its journal can be written.

use std::path::Path;

use litepost::location::directory;
use litepost::platform::check_writable;

use crate::inspect::InspectionFinding;

pub(super) fn findings(path: &Path, sync: bool) -> Vec<InspectionFinding> {
    let shown = path.display();
    let mut found = Vec::new();
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    if !path.exists() {
        found.push(match folder {
            Some(folder) if !folder.is_dir() => InspectionFinding::broken(
                format!("{shown}: the directory {} does not exist", folder.display()),
                "create the directory",
            ),
            _ => InspectionFinding::creates(format!("the file {shown}")),
        });
    } else if let Err(error) = std::fs::OpenOptions::new().append(true).open(path) {
        found.push(InspectionFinding::broken(format!("{shown} cannot be written: {error}"), "check its permissions"));
    } else if let Err(error) = check_writable(directory(path)) {
        let message = format!(
            "{shown} can have no journal, because its directory cannot be written ({error}): a crash around a rotation may \
             repeat lines, and equal lines of two outboxes count as one"
        );
        found.push(InspectionFinding {
            hint: "let the relay's user write to the directory".into(),
            ..InspectionFinding::found(message)
        });
    }
    if !sync {
        let message = "sync = false: a power cut may lose acknowledged events";
        found.push(InspectionFinding::weaker(message, "set sync = true"));
    }
    found
}
