//! What no tracked file may contain: emoji, and places on somebody's machine.
//!
//! Called by `tidy` with every text file. Invariant: this file is the only one that may spell the paths out.

use super::{Problem, Source};

/// The only file that may contain the paths: this one.
const HOME: &str = "xtask/src/tidy/words.rs";
/// Folders of one machine. A path that users see (`/usr/lib/postgresql`, `/etc/systemd`) is another matter.
const MACHINE_PATHS: &[&str] = &["/work/", "/root/", "/home/", "/tmp/", "file:///"];

pub fn check(source: &Source, problems: &mut Vec<Problem>) {
    let generated = ["Cargo.lock", "package-lock.json", "LICENSE-APACHE"].iter().any(|end| source.name.ends_with(end));
    if source.name == HOME || generated {
        return;
    }
    for (at, line) in source.text.lines().enumerate() {
        let mut say = |message: String| problems.push(Problem::new(&source.name, at + 1, message));
        if let Some(emoji) = line.chars().find(|&c| is_emoji(c)) {
            say(format!("an emoji (U+{:04X}); say it in words", u32::from(emoji)));
        }
        if let Some(path) = machine_path(&line.to_lowercase()) {
            say(format!("`{path}` means nothing to a reader of the project"));
        }
    }
}

fn is_emoji(c: char) -> bool {
    matches!(u32::from(c), 0x1F000..=0x1FAFF | 0x2600..=0x27BF | 0x2B50..=0x2B55 | 0xFE0F)
}

/// The first machine path of a line in lower case.
fn machine_path(line: &str) -> Option<&'static str> {
    MACHINE_PATHS.iter().copied().find(|path| {
        line.match_indices(*path).any(|(at, _)| {
            // Not in the middle of another path (`crates/x/work/` names no machine), and not a user's own in an example.
            let before = &line[..at];
            !before.ends_with(|c: char| c.is_alphanumeric() || "._-}*".contains(c)) && !before.ends_with("--folder ")
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(text: &str) -> usize {
        let mut problems = Vec::new();
        check(&Source { name: "README.md".into(), text: text.into() }, &mut problems);
        problems.len()
    }

    #[test]
    fn machine_paths_are_found_and_project_paths_pass() {
        assert_eq!(found("crates/x/work/a.rs, /etc/systemd, --folder /tmp/x"), 0);
        assert_eq!(found("in /tmp/x\nsee /home/me/notes\nfile:///a"), 3);
    }

    #[test]
    fn arrows_and_box_drawing_are_no_emoji() {
        assert_eq!(found("a -> b, a \u{2192} b, \u{2500}\u{2502}\u{25b6}"), 0);
        assert_eq!(found("done \u{2705}\n\u{1F680}\n\u{2728}"), 3);
    }
}
