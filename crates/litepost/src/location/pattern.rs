//! A `database` with wildcards, and the files that it matches.
//!
//! `*`, `?` and `[a-z]` match within one path component. Invariants: a file or directory that exists under its literal name
//! is no pattern; matching opens no database.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

/// Files that SQLite, or a backup in progress, keeps beside a database.
const NON_DATABASE_SUFFIXES: [&str; 4] = ["-wal", "-shm", "-journal", ".part"];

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
        let mut base = folder.to_owned();
        let mut parts = Vec::new();

        for component in path.components() {
            let name = component.as_os_str().to_string_lossy();
            let has_wildcard =
                name.contains(['*', '?']) || name.find('[').is_some_and(|index| name[index..].contains(']'));
            let is_name = matches!(component, std::path::Component::Normal(_));
            // The pattern starts at the first wildcard that is not part of an existing file's literal name.
            let belongs_to_pattern =
                !parts.is_empty() || (is_name && has_wildcard && base.join(component).symlink_metadata().is_err());
            if belongs_to_pattern {
                parts.push(PatternComponent::new(&name));
            } else {
                base.push(component);
            }
        }

        (!parts.is_empty()).then(|| Self { base, parts, skipped: HashSet::new() })
    }

    /// The files that match now, sorted. A file that also matches through a symbolic link is listed once.
    pub fn files(&self) -> Vec<PathBuf> {
        // Descend one component at a time. Each path comes with whether it leads through a symbolic link.
        let mut matches = vec![(self.base.clone(), false)];
        for (depth, part) in self.parts.iter().enumerate() {
            let is_last = depth + 1 == self.parts.len();
            let matching_children = |(directory, is_via_link): &(PathBuf, bool)| {
                let is_via_link = *is_via_link;
                matching_entries(directory, part, is_last)
                    .into_iter()
                    .map(move |(path, is_link)| (path, is_via_link || is_link))
            };
            matches = matches.iter().flat_map(matching_children).collect();
        }

        if matches.iter().any(|(_, is_via_link)| *is_via_link) {
            // Sort direct paths first, so that they are the ones kept.
            matches.sort_by(|(left, left_is_via_link), (right, right_is_via_link)| {
                (left_is_via_link, left.as_os_str()).cmp(&(right_is_via_link, right.as_os_str()))
            });
            let mut real_paths = HashSet::new();
            matches.retain(|(path, _)| real_paths.insert(real(path)));
        }

        let mut files: Vec<PathBuf> = matches.into_iter().map(|(path, _)| path).collect();
        files.retain(|path| !self.skipped.contains(path));
        files.sort_by(|left, right| left.as_os_str().cmp(right.as_os_str()));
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
        real(path).strip_prefix(real(&self.base)).is_ok_and(|relative_path| {
            relative_path.iter().count() == self.parts.len()
                && relative_path.iter().zip(&self.parts).all(|(name, part)| matches_name(part, &name.to_string_lossy()))
        })
    }
}

/// A path without links, `.` and `..`, as far as it exists.
pub fn real(path: &Path) -> PathBuf {
    let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_path_buf());
    if let Ok(canonical) = absolute.canonicalize() {
        return canonical;
    }

    // The path does not exist, so resolve its parent. A path without a file name ends in `..`.
    match (absolute.parent(), absolute.file_name()) {
        (Some(parent), Some(name)) => real(parent).join(name),
        (Some(parent), None) => real(parent).parent().map_or_else(|| absolute.clone(), Path::to_path_buf),
        _ => absolute,
    }
}

/// The matching files, or directories, of `directory`, and whether each is a symbolic link.
fn matching_entries(directory: &Path, part: &PatternComponent, wants_files: bool) -> Vec<(PathBuf, bool)> {
    let listing = std::fs::read_dir(if directory.as_os_str().is_empty() { Path::new(".") } else { directory });
    let match_entry = |entry: std::fs::DirEntry| {
        let name = entry.file_name();
        let name_text = name.to_string_lossy();
        if (wants_files && NON_DATABASE_SUFFIXES.iter().any(|suffix| name_text.ends_with(suffix)))
            || !matches_name(part, &name_text)
        {
            return None;
        }

        let path = directory.join(&name);
        let entry_type = entry.file_type().ok()?;
        let target_type = if entry_type.is_symlink() { path.metadata().ok()?.file_type() } else { entry_type };
        let has_right_type = if wants_files { target_type.is_file() } else { target_type.is_dir() };
        has_right_type.then_some((path, entry_type.is_symlink()))
    };

    // A directory or an entry that cannot be read is skipped.
    listing.into_iter().flatten().flatten().filter_map(match_entry).collect()
}

/// As in a shell, a wildcard does not match a leading dot.
fn matches_name(part: &PatternComponent, name: &str) -> bool {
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
                // Escape the unclosed bracket as `[[]`, and try again.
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
