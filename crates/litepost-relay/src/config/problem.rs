//! What is wrong with a configuration: every finding of one run, with the place in the file.
//!
//! Filled by the reader and the checks, shown by the command line (with the source line and a caret) or, one line
//! each, by `Display`. Invariant: no text in here contains a resolved `${VAR}`: places in the file and names only.

use std::fmt;
use std::ops::Range;
use std::path::{Path, PathBuf};

use litepost_core::{Hint, HintScope, hint};

/// Nobody reads more findings than this.
pub(crate) const FINDINGS_MAX: usize = 200;

/// `text` in quotes for a message, shortened if it is long.
pub(crate) fn quoted(text: &str) -> String {
    const LONGEST: usize = 60;
    if text.chars().count() <= LONGEST {
        return format!("{text:?}");
    }
    let head: String = text.chars().take(LONGEST).collect();
    format!("{head:?}… ({} bytes)", text.len())
}

/// A place in the file, in bytes.
pub type Span = Range<usize>;

/// Whether a finding stops the start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// The configuration cannot be used.
    Error,
    /// It can be used, but probably does not do what was meant.
    Warning,
}

/// An error or a warning about the configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigProblem {
    /// Whether it stops the start.
    pub severity: Severity,
    /// What is wrong; lower case, no full stop.
    pub message: String,
    /// The key it concerns, from the top: `app.shop.batch_size`.
    pub key: String,
    /// Where in the file.
    pub span: Option<Span>,
    /// The text beside the caret.
    pub label: String,
    /// A second place, and what it is.
    pub also: Option<(Span, String)>,
    /// What to do next.
    pub hint: Option<Hint>,
}

/// The problems that a caller treats differently from others.
///
/// Programs build a [`ConfigProblem`] with literals, so it can get no field for its kind. Each kind has its own label instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
#[non_exhaustive]
pub enum ProblemKind {
    /// A setting that may be intended.
    Advice,
    /// A destination's path is that of an outbox.
    TargetIsOutbox,
    /// A destination's path is that of a table's file in a `db_dir`.
    TargetIsTableFile,
}

impl ProblemKind {
    fn label(self) -> &'static str {
        match self {
            Self::Advice => "valid, but may be a mistake",
            Self::TargetIsOutbox => "this is an outbox file",
            Self::TargetIsTableFile => "files in db_dir are outbox files",
        }
    }
}

impl ConfigProblem {
    /// A warning about a setting that may be intended.
    pub(super) fn advice(key: &str, message: String) -> Self {
        Self::warning(key, message).with_kind(ProblemKind::Advice)
    }

    /// Sets its kind, and with that its label.
    pub(super) fn with_kind(self, kind: ProblemKind) -> Self {
        self.label(kind.label())
    }

    /// Whether it is of that kind.
    #[doc(hidden)]
    #[must_use]
    pub fn has_kind(&self, kind: ProblemKind) -> bool {
        self.label == kind.label()
    }

    /// Whether it is a warning that must pass `check --strict`.
    #[doc(hidden)]
    #[must_use]
    pub fn is_advice(&self) -> bool {
        self.has_kind(ProblemKind::Advice)
    }

    /// An error about `key`.
    pub fn error(key: impl Into<String>, message: impl Into<String>) -> Self {
        Self {
            severity: Severity::Error,
            message: message.into(),
            key: key.into(),
            span: None,
            label: "here".into(),
            also: None,
            hint: None,
        }
    }

    /// A warning about `key`.
    pub fn warning(key: impl Into<String>, message: impl Into<String>) -> Self {
        Self { severity: Severity::Warning, ..Self::error(key, message) }
    }

    /// Says where.
    #[must_use]
    pub fn at(mut self, span: Option<Span>) -> Self {
        self.span = span;
        self
    }

    /// Says what the caret points at.
    #[must_use]
    pub fn label(mut self, label: impl Into<String>) -> Self {
        self.label = label.into();
        self
    }

    /// Points at a second place.
    #[must_use]
    pub fn also(mut self, span: Option<Span>, label: impl Into<String>) -> Self {
        self.also = span.map(|span| (span, label.into()));
        self
    }

    /// Says what to do next.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<Hint>) -> Self {
        self.hint = Some(hint.into());
        self
    }
}

/// Where a configuration came from, and its text.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct ConfigSource {
    /// The file; `None` when it was built in code.
    pub path: Option<PathBuf>,
    /// The file's text, with `${VAR}` unresolved. Use [`ConfigSource::shown`] to display it.
    pub text: String,
}

impl fmt::Debug for ConfigSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConfigSource").field("path", &self.path).field("bytes", &self.text.len()).finish()
    }
}

impl ConfigSource {
    /// The file's name for messages.
    #[must_use]
    pub fn name(&self) -> String {
        self.path.as_deref().map_or_else(|| "(configuration built in code)".into(), |p| p.display().to_string())
    }

    /// Line and column of a byte position, both from 1, the column in characters.
    #[must_use]
    pub fn line_column(&self, at: usize) -> (usize, usize) {
        let before = self.text.get(..at.min(self.text.len())).unwrap_or(&self.text);
        let line_start = before.rfind('\n').map_or(0, |n| n + 1);
        (before.matches('\n').count() + 1, before[line_start..].chars().count() + 1)
    }
}

/// Why a configuration was refused.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read {}: {error}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// What the operating system said.
        #[source]
        error: std::io::Error,
    },
    /// Neither `litepost.toml` nor `outbox.toml` is there.
    #[error("no litepost.toml or outbox.toml in {}", folder.display())]
    NotFound {
        /// Where was looked.
        folder: PathBuf,
    },
    /// A source of variables failed (`.env`, Doppler): starting without it would start with wrong secrets.
    #[error("{message}")]
    Variables {
        /// What failed, secrets masked.
        message: String,
        /// What to do next.
        hint: String,
    },
    /// The file says things that cannot be.
    #[error("{}", listed(source_file, problems))]
    Invalid {
        /// The file and its text.
        source_file: ConfigSource,
        /// Everything that was found, warnings included.
        problems: Vec<ConfigProblem>,
        /// The apps and destinations that have no error, for inspection only.
        #[doc(hidden)]
        valid_part: Box<super::Config>,
    },
}

impl ConfigError {
    /// What to do next.
    #[must_use]
    pub fn hint(&self) -> Option<Hint> {
        match self {
            Self::Read { error, .. } if error.kind() == std::io::ErrorKind::InvalidData => {
                Some("save the file as UTF-8".into())
            }
            Self::Read { .. } => Some("check the path and permissions, or pass another file with --config".into()),
            Self::NotFound { .. } => Some(hint!("create one with `litepost init`, or pass its path with --config")),
            Self::Variables { hint, .. } => Some(hint.into()),
            Self::Invalid { .. } => None,
        }
    }
}

/// The number of errors, and a line for each finding.
fn listed(source: &ConfigSource, problems: &[ConfigProblem]) -> String {
    let errors = problems.iter().filter(|p| p.severity == Severity::Error).count();
    let head = format!("{}: {}", source.name(), litepost_store::text::agreeing(errors, "error", "errors"));
    problems.iter().fold(head, |text, problem| text + "\n" + &one_line(source, problem, &HintScope::default()))
}

/// A finding as one line: `litepost.toml:4:1: error: app.shop: …`.
#[must_use]
pub fn one_line(source: &ConfigSource, problem: &ConfigProblem, scope: &HintScope) -> String {
    let place = problem.span.as_ref().map_or_else(String::new, |span| {
        let (line, column) = source.line_column(span.start);
        format!(":{line}:{column}")
    });
    let word = match problem.severity {
        Severity::Error => "error",
        Severity::Warning => "warning",
    };
    let hint = problem.hint.as_ref().map_or_else(String::new, |hint| format!(" ({})", hint.render(scope)));
    format!("{}{place}: {word}: {}{hint}", source.name(), problem.message)
}

/// The folder that relative paths of a configuration file start from; empty for the working folder, so that
/// `shop.db` stays `shop.db` in every message.
#[must_use]
pub(crate) fn folder_of(path: &Path) -> PathBuf {
    path.parent().map_or_default(Path::to_path_buf)
}
