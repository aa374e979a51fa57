//! A command that a hint suggests, and the flags with which it selects the right outboxes.
//!
//! Invariant: a flag is added only where the command line's parser accepts it. A test of the CLI checks that.

use std::fmt::{self, Display};
use std::sync::Arc;

const END_OF_OPTIONS: &str = "--";

/// An argument of a suggested command.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Argument {
    /// A subcommand, a flag or a placeholder, which is shown as it is.
    Word(String),
    /// A positional value.
    Value(String),
    /// A flag and its value, as two words.
    Separate(String, String),
    /// A flag and its value, as `--flag=value`.
    Joined(String, String),
}

impl Argument {
    /// An [`Argument::Word`].
    pub fn word(word: impl Into<String>) -> Self {
        Self::Word(word.into())
    }

    /// A flag and its value, joined if the value looks like a flag.
    pub fn option(flag: &str, value: impl Display) -> Self {
        let value = value.to_string();
        if value.starts_with('-') { Self::Joined(flag.into(), value) } else { Self::Separate(flag.into(), value) }
    }

    fn flag(&self) -> Option<&str> {
        match self {
            Self::Word(word) => word.split('=').next().filter(|word| word.starts_with('-')),
            Self::Separate(flag, _) | Self::Joined(flag, _) => Some(flag),
            Self::Value(_) => None,
        }
    }

    fn render(&self) -> String {
        match self {
            Self::Word(word) => word.clone(),
            Self::Value(value) => quoted(value),
            Self::Separate(flag, value) => format!("{flag} {}", quoted(value)),
            Self::Joined(flag, value) => format!("{flag}={}", quoted(value)),
        }
    }
}

/// The flag with which the user has selected outboxes, and its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OutboxFlag {
    /// `--config`.
    Config(String),
    /// `--database`.
    Database(String),
    /// `--database`, with a file that does not exist.
    MissingFile(String),
    /// `--database`, with wildcards.
    Pattern(String),
    /// `--db-dir`.
    Directory(String),
}

/// What the reader of a hint is working on. The default adds nothing to a command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HintScope {
    /// The flag that each command repeats.
    pub selection: Option<OutboxFlag>,
    /// Whether the selection is repeated only beside a file, by a command that needs the configuration too.
    pub omits_selection: bool,
    /// Whether a command that names no file could act on several.
    pub has_several_outboxes: bool,
    /// The outbox that a hint is about, unless it [has its own](super::Hint::about).
    pub outbox: Option<String>,
    /// Without it, no file is a table of a `db_dir`.
    pub is_in_db_dir: Option<DbDirTest>,
}

impl HintScope {
    /// This scope, for hints about one of its outboxes.
    #[must_use]
    pub fn about(&self, outbox: impl Display) -> Self {
        Self { outbox: Some(outbox.to_string()), ..self.clone() }
    }
}

/// Tells whether a path is a `db_dir`, or a file in one.
#[derive(Clone)]
pub struct DbDirTest(pub Arc<dyn Fn(&str) -> bool + Send + Sync>);

impl fmt::Debug for DbDirTest {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("DbDirTest")
    }
}

impl PartialEq for DbDirTest {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for DbDirTest {}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CommandOutbox {
    AmongSelected(String),
    Only(String),
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SuggestedCommand {
    name: String,
    /// The arguments before `--`.
    arguments: Vec<Argument>,
    /// `--` and what follows it.
    trailing: Vec<Argument>,
    pub(super) outbox: Option<CommandOutbox>,
}

impl SuggestedCommand {
    pub(super) fn new(name: &str, mut arguments: Vec<Argument>) -> Self {
        let separator = arguments.iter().position(|argument| argument.flag() == Some(END_OF_OPTIONS));
        let mut trailing = arguments.split_off(separator.unwrap_or(arguments.len()));

        // A value that looks like a flag must follow `--`, and so must the positional arguments after it.
        let looks_like_flag =
            |argument: &Argument| matches!(argument, Argument::Value(value) if value.starts_with('-'));
        if let Some(start) = arguments.iter().position(looks_like_flag) {
            let count = arguments[start..].iter().take_while(|argument| argument.flag().is_none()).count();
            trailing.push(Argument::word(END_OF_OPTIONS));
            trailing.extend(arguments.drain(start..start + count));
        }
        Self { name: name.to_owned(), arguments, trailing, outbox: None }
    }

    pub(super) fn values_mut(&mut self) -> impl Iterator<Item = &mut String> {
        self.arguments.iter_mut().chain(&mut self.trailing).filter_map(|argument| match argument {
            Argument::Word(_) => None,
            Argument::Value(value) | Argument::Separate(_, value) | Argument::Joined(_, value) => Some(value),
        })
    }

    pub(super) fn render(&self, scope: &HintScope) -> String {
        let selectors = if self.is_complete() { Vec::new() } else { self.selectors(scope) };
        let arguments = self.arguments.iter().chain(&selectors).chain(&self.trailing);
        arguments.fold(format!("litepost {}", self.name), |line, argument| line + " " + &argument.render())
    }

    /// Whether it acts on one file's events. Others, such as `forget`, concern the configuration, and check less without it.
    fn concerns_one_outbox(&self) -> bool {
        let names = ["adopt", "blocked", "dead", "fast-forward", "resume", "retry", "rewind", "skip", "verify"];
        names.contains(&&*self.name) && !self.is_complete() && !self.has_flag(&["--remote"])
    }

    fn selectors(&self, scope: &HintScope) -> Vec<Argument> {
        // The name of an outbox in PostgreSQL lacks its password.
        let is_file = |name: &&String| !name.starts_with("postgres://");
        let file = match &self.outbox {
            Some(CommandOutbox::Only(file)) if is_file(&file) && self.accepts(&OutboxFlag::Database(file.clone())) => {
                return vec![Argument::option("--database", file)];
            }
            Some(CommandOutbox::AmongSelected(file) | CommandOutbox::Only(file)) => Some(file),
            None => scope.outbox.as_ref(),
        };

        // A recovery in a `db_dir` must cover every table, or children would recover before their parents.
        let is_recovery = self.name == "rewind" && self.has_flag(&["--lost"]) && !self.has_flag(&["--to"]);
        let covers_all_tables =
            |path: &str| is_recovery && scope.is_in_db_dir.as_ref().is_some_and(|test| test.0(path));

        let mut selectors = Vec::new();
        let file = file.filter(|file| scope.has_several_outboxes && is_file(file) && self.concerns_one_outbox());
        selectors.extend(file.filter(|file| !covers_all_tables(file)).map(|file| Argument::option("--database", file)));

        let may_repeat_selection = selectors.is_empty() && !scope.omits_selection;
        selectors.extend(scope.selection.as_ref().filter(|flag| self.accepts(flag)).and_then(|flag| {
            match flag {
                // With `--lost`, a command also needs the destination's connection.
                OutboxFlag::Config(path) => (may_repeat_selection || file.is_some() && self.has_flag(&["--lost"]))
                    .then(|| Argument::option("--config", path)),
                OutboxFlag::Directory(path) => {
                    (may_repeat_selection && !covers_all_tables(path)).then(|| Argument::option("--db-dir", path))
                }
                OutboxFlag::Database(path) | OutboxFlag::MissingFile(path) | OutboxFlag::Pattern(path) => {
                    (may_repeat_selection && !covers_all_tables(path)).then(|| Argument::option("--database", path))
                }
            }
        }));
        selectors
    }

    fn accepts(&self, flag: &OutboxFlag) -> bool {
        let is_config = matches!(flag, OutboxFlag::Config(_));
        let is_pattern = matches!(flag, OutboxFlag::Pattern(_));
        match &*self.name {
            "adopt" | "status" => true,
            // With a mistyped path, it would create a database that nothing uses.
            "migrate" => !is_pattern && !matches!(flag, OutboxFlag::MissingFile(_)),
            "audit" | "blocked" | "cancel" | "dead" | "dead-letter" | "doctor" | "drain" | "enqueue"
            | "fast-forward" | "forget" | "pause" | "preflight" | "prune" | "resume" | "retry" | "rewind"
            | "scheduled" | "skip" | "tail" | "top" | "verify" | "where" => !is_pattern,
            "check" | "import" | "reload" | "rename" | "run" => is_config,
            "schema" => is_config && self.has_flag(&["--target"]),
            // A SOURCE excludes the configuration.
            "replicate" => {
                is_config
                    && self.trailing.is_empty()
                    && self.arguments.first().is_none_or(|first| first.flag().is_some())
            }
            // The flags of `init` describe the file to write, and the others have none.
            _ => false,
        }
    }

    fn is_complete(&self) -> bool {
        self.has_flag(&["--config", "--database", "--db-dir", "--help"])
    }

    fn has_flag(&self, flags: &[&str]) -> bool {
        self.arguments.iter().filter_map(Argument::flag).any(|flag| flags.contains(&flag))
    }
}

/// Quotes `text` for a POSIX shell, if it needs it.
#[must_use]
pub fn quoted(text: &str) -> String {
    let is_safe_unquoted = !text.is_empty() && text.chars().all(|c| c.is_alphanumeric() || "/._-+:@".contains(c));
    if is_safe_unquoted {
        return text.to_owned();
    }

    let escaped_text: String = text.chars().map(quote_character).collect();
    format!("'{escaped_text}'")
}

/// Escapes a character for use within a shell's single quotes. litepost does not print control and bidirectional
/// characters as they are, so the shell must produce them from octal escapes in `$'…'`.
fn quote_character(character: char) -> String {
    let is_bidirectional =
        matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    if character.is_control() || is_bidirectional {
        let escapes: Vec<String> = character.to_string().bytes().map(|byte| format!("\\{byte:03o}")).collect();
        format!("'$'{}''", escapes.concat())
    } else if character == '\'' {
        r"'\''".to_owned()
    } else {
        character.to_string()
    }
}
