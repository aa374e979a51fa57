//! A `database` with wildcards, and the files that it matches.
//!
//! `*`, `?` and `[a-z]` match within one path component. Invariants: a file or directory that exists under its literal name
//! is no pattern; matching opens no database.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

/// Files that SQLite, or a backup in progress, keeps beside a database.
const NOT_DATABASES: [&str; 4] = ["-wal", "-shm", "-journal", ".part"];

/// Whether `path` has a wildcard in a part that does not exist under that name.
#[must_use]
pub fn is_pattern(path: &Path) -> bool {
    PathPattern::new(Path::new(""), path).is_some()
}

/// A path with wildcards.
#[derive(Clone, Debug)]
pub struct PathPattern {
    /// The directory before the first wildcard.
    base: PathBuf,
    parts: Vec<PatternComponent>,
    /// Matches that are left out.
    pub skipped: HashSet<PathBuf>,
}

impl PathPattern {
    /// `None` if `path`, which starts at `folder`, names a single file.
    pub fn new(folder: &Path, path: &Path) -> Option<Self> {
        let (mut base, mut parts) = (folder.to_owned(), Vec::new());
        for component in path.components() {
            let name = component.as_os_str().to_string_lossy();
            let has_wildcard = name.contains(['*', '?']) || name.find('[').is_some_and(|at| name[at..].contains(']'));
            let is_name = matches!(component, std::path::Component::Normal(_));
            if parts.is_empty() && !(is_name && has_wildcard && base.join(component).symlink_metadata().is_err()) {
                base.push(component);
            } else {
                parts.push(PatternComponent::new(&name));
            }
        }
        (!parts.is_empty()).then(|| Self { base, parts, skipped: HashSet::new() })
    }

    /// The files that match now, sorted. A file that also matches through a symbolic link is listed once.
    pub fn files(&self) -> Vec<PathBuf> {
        let mut found = vec![(self.base.clone(), false)];
        for (depth, part) in self.parts.iter().enumerate() {
            let is_last = depth + 1 == self.parts.len();
            let below = |(directory, linked): &(PathBuf, bool)| {
                let linked = *linked;
                entries(directory, part, is_last).into_iter().map(move |(path, is_link)| (path, linked || is_link))
            };
            found = found.iter().flat_map(below).collect();
        }
        if found.iter().any(|(_, linked)| *linked) {
            found.sort_by(|a, b| (a.1, a.0.as_os_str()).cmp(&(b.1, b.0.as_os_str())));
            let mut seen = HashSet::new();
            found.retain(|(path, _)| seen.insert(real(path)));
        }
        let mut files: Vec<PathBuf> = found.into_iter().map(|(path, _)| path).collect();
        files.retain(|path| !self.skipped.contains(path));
        files.sort_by(|a, b| a.as_os_str().cmp(b.as_os_str()));
        files
    }

    /// The path of a match from the first component with a wildcard: `acme.db` for `tenants/*.db`.
    pub fn name_of(&self, file: &Path) -> String {
        let parts = file.strip_prefix(&self.base).unwrap_or(file).iter().map(|part| part.to_string_lossy());
        parts.collect::<Vec<_>>().join("/")
    }

    /// The match that [`PathPattern::name_of`] gives this name.
    pub fn file_of(&self, name: &str) -> PathBuf {
        self.base.join(name)
    }

    /// Whether a file at `path` would match.
    pub fn covers(&self, path: &Path) -> bool {
        real(path).strip_prefix(real(&self.base)).is_ok_and(|rest| {
            rest.iter().count() == self.parts.len()
                && rest.iter().zip(&self.parts).all(|(name, part)| matches(part, &name.to_string_lossy()))
        })
    }
}

/// A path without links, `.` and `..`, as far as it exists.
pub fn real(path: &Path) -> PathBuf {
    let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_path_buf());
    if let Ok(real) = absolute.canonicalize() {
        return real;
    }
    match (absolute.parent(), absolute.file_name()) {
        (Some(parent), Some(name)) => real(parent).join(name),
        (Some(parent), None) => real(parent).parent().map_or_else(|| absolute.clone(), Path::to_path_buf),
        _ => absolute,
    }
}

/// The matching files, or directories, of `directory`, and whether each is a symbolic link.
fn entries(directory: &Path, part: &PatternComponent, files: bool) -> Vec<(PathBuf, bool)> {
    let listed = std::fs::read_dir(if directory.as_os_str().is_empty() { Path::new(".") } else { directory });
    let matching = |entry: std::fs::DirEntry| {
        let name = entry.file_name();
        let text = name.to_string_lossy();
        if (files && NOT_DATABASES.iter().any(|end| text.ends_with(end))) || !matches(part, &text) {
            return None;
        }
        let (path, kind) = (directory.join(&name), entry.file_type().ok()?);
        let target = if kind.is_symlink() { path.metadata().ok()?.file_type() } else { kind };
        (if files { target.is_file() } else { target.is_dir() }).then_some((path, kind.is_symlink()))
    };
    listed.into_iter().flatten().flatten().filter_map(matching).collect()
}

/// As in a shell, a wildcard does not match a leading dot.
fn matches(part: &PatternComponent, name: &str) -> bool {
    let options = glob::MatchOptions { require_literal_leading_dot: true, ..glob::MatchOptions::new() };
    name == part.text || part.pattern.matches_with(name, options)
}

#[derive(Clone, Debug)]
struct PatternComponent {
    text: String,
    pattern: glob::Pattern,
}

impl PatternComponent {
    /// As in a shell, `**` is `*`, `[^…]` is `[!…]`, and a bracket that is not closed stands for itself.
    fn new(text: &str) -> Self {
        let mut chars: Vec<char> = text.replace("[^", "[!").chars().collect();
        chars.dedup_by(|next, last| (*next, *last) == ('*', '*'));
        loop {
            match glob::Pattern::new(&String::from_iter(&chars)) {
                Ok(pattern) => return Self { text: text.to_owned(), pattern },
                Err(unclosed) => drop(chars.splice(unclosed.pos..=unclosed.pos, ['[', '[', ']'])),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_databases_and_leave_literal_names_alone() {
        let folder = tempfile::tempdir().unwrap();
        for name in ["t/a1.db", "t/a1.db-wal", "t/a1.db-shm", "t/b2.db", "t/b2.db-journal", "t/.c.db", "u[1]/x?.db"] {
            let path = folder.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, "").unwrap();
        }
        let found = |text: &str| {
            let files = PathPattern::new(folder.path(), Path::new(text))?.files();
            Some(files.iter().map(|file| file.file_name().unwrap().to_str().unwrap()).collect::<Vec<_>>().join(" "))
        };
        for (text, files) in [
            ("t/*", Some("a1.db b2.db")),
            ("t/[!a]?.db", Some("b2.db")),
            ("t/*[0-1].d*b", Some("a1.db")),
            ("t/[^a]**.db", Some("b2.db")),
            ("u[1*/*", Some("x?.db")),
            ("*/b2.db", Some("b2.db")),
            ("missing/*.db", Some("")),
            ("u[1]/*.db", Some("x?.db")),
            ("u[1]/x?.db", None),
            ("u[1]/new.db", None),
        ] {
            assert_eq!(found(text).as_deref(), files, "{text}");
        }
    }
}
