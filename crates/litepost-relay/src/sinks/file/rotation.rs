//! Finds the file that was written before the last rotation.
//!
//! Called when the file is opened. A hidden file beside it records the identities of the current and the previous file. Invariant:
//! a file is recognised by its identity only. A similar name may be another destination's, whose ids would suppress events.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use litepost::platform::{file_mark, sync_directory};

/// Records the file at `path` as the current one, and opens its predecessor if that is still in `directory`.
pub(super) fn previous(path: &Path, directory: &Path, sync: bool) -> io::Result<Option<File>> {
    // Without a creation time, a reused inode number would match.
    let Some(current) = file_mark(path).filter(|mark| !mark.ends_with(":0")) else { return Ok(None) };
    let record = hidden(path, ".litepost");
    let text = match fs::read_to_string(&record) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        read => read?,
    };
    let previous = text.lines().find(|mark| *mark != current).unwrap_or("");
    if text.lines().next() != Some(&current) {
        let draft = hidden(path, ".litepost-new");
        let mut file = File::create(&draft)?;
        file.write_all(format!("{current}\n{previous}\n").as_bytes())?;
        if sync {
            file.sync_data()?;
        }
        fs::rename(draft, record)?;
        if sync {
            sync_directory(directory)?;
        }
    }
    if previous.is_empty() {
        return Ok(None);
    }
    let mut entries = fs::read_dir(directory)?.flatten().map(|entry| entry.path());
    entries.find(|entry| file_mark(entry).as_deref() == Some(previous)).map(File::open).transpose()
}

fn hidden(path: &Path, suffix: &str) -> PathBuf {
    let mut name = OsString::from(".");
    name.extend([path.file_name().unwrap_or_default(), suffix.as_ref()]);
    path.with_file_name(name)
}
