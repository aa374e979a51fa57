//! Failures and findings as people read them: one sentence, the line of the file with a caret, and a hint.
//!
//! Called by `main` and `check`. Invariant: everything goes to stderr, with colours on a terminal only.

use std::fmt::Write as _;
use std::io::{IsTerminal as _, Write as _};

use litepost_core::HintScope;
use litepost_relay::config::{ConfigError, ConfigProblem, ConfigSource, Severity};
use litepost_relay::sinks::terminal::escape;
use miette::{GraphicalReportHandler, GraphicalTheme, LabeledSpan, NamedSource};

use crate::failure::CommandError;

/// Shows a failure.
pub(crate) fn failure(failure: &CommandError, scope: &HintScope) {
    match failure {
        CommandError::Finding | CommandError::BrokenPipe => {}
        CommandError::User { message, hint } | CommandError::Unexpected { message, hint } => {
            error(message, &hint.render(scope));
        }
        CommandError::Config(config) | CommandError::Deployment(config) => match &**config {
            ConfigError::Invalid { source_file, problems, .. } => {
                findings(source_file, problems, scope);
                let count = problems.iter().filter(|problem| problem.severity == Severity::Error).count();
                let noun = if count == 1 { "error" } else { "errors" };
                say(&format!("{count} {noun} in {}", source_file.name()));
            }
            other => error(&other.to_string(), &other.hint().unwrap_or_default().render(scope)),
        },
    }
}

/// Shows one error without a place.
pub(crate) fn error(message: &str, hint: &str) {
    say(&plain("error", message, Some(hint)));
}

/// Shows one warning without a place.
pub(crate) fn warning(message: &str, hint: &str) {
    say(&plain("warning", message, Some(hint)));
}

/// Shows findings of a configuration, each with its line.
pub(crate) fn findings(source: &ConfigSource, problems: &[ConfigProblem], scope: &HintScope) {
    let file = NamedSource::new(source.name(), source.shown());
    for problem in problems {
        // Colours would be escaped too, so only a finding that needs no escapes gets them.
        let text = render(source, &file, problem, false, scope);
        if std::io::stderr().is_terminal() && escape(&text) == text {
            write_line(&render(source, &file, problem, true, scope));
        } else {
            say(&text);
        }
    }
}

/// Warns of the options that were given and have no effect, because `required` is absent. Each has its name and whether it was
/// given. The parser accepts them beside an option that excludes `required`, and scripts may rely on that.
pub(crate) fn unused_options(required: &str, options: &[(&str, bool)]) {
    for (option, _) in options.iter().filter(|(_, is_given)| *is_given) {
        say(&format!("warning: {option} has no effect without {required}"));
    }
}

/// One line on stderr, with control and bidirectional characters escaped.
pub(crate) fn say(text: &str) {
    write_line(&escape(text.trim_end()));
}

fn write_line(text: &str) {
    // stderr may be closed; there is nowhere else to complain.
    let _ = writeln!(std::io::stderr(), "{}", text.trim_end());
}

fn plain(word: &str, message: &str, hint: Option<&str>) -> String {
    let mut text = format!("{word}: {message}");
    if let Some(hint) = hint.filter(|hint| !hint.is_empty()) {
        // Writing into a String cannot fail.
        let _ = write!(text, "\n  hint: {hint}");
    }
    text
}

/// A longer line of the file is not shown.
const LINE_BYTES_MAX: usize = 500;

/// The longest of the lines that would be shown: the one with the place, and its neighbours.
fn longest_line(source: &ConfigSource, span: &std::ops::Range<usize>) -> usize {
    let (before, after) = source.text.split_at_checked(span.start).unwrap_or((&source.text, ""));
    let above = before.rsplit('\n').take(2).map(str::len);
    let below = after.split('\n').take(2).map(str::len);
    above.chain(below).max().unwrap_or(0)
}

/// A finding as text.
fn render(
    source: &ConfigSource,
    file: &NamedSource<String>,
    problem: &ConfigProblem,
    colours: bool,
    scope: &HintScope,
) -> String {
    let hint = problem.hint.as_ref().map(|hint| hint.render(scope));
    let word = match problem.severity {
        Severity::Error => "error",
        Severity::Warning => "warning",
    };
    let Some(span) = &problem.span else {
        let message = format!("{}: {}", source.name(), problem.message);
        return format!("{}\n", plain(word, &message, hint.as_deref()));
    };
    if longest_line(source, span) > LINE_BYTES_MAX {
        return format!("{}\n", litepost_relay::config::one_line(source, problem, scope));
    }
    let diagnostic = ConfigDiagnostic { problem, span: span.clone(), file };
    let mut text = String::new();
    let handler =
        GraphicalReportHandler::new_themed(theme(colours)).with_width(100).with_wrap_lines(false).with_links(false);
    if handler.render_report(&mut text, &diagnostic).is_err() {
        return format!("{}\n", litepost_relay::config::one_line(source, problem, scope));
    }
    let mut text =
        text.trim_start_matches('\n').replacen("  error ", "error: ", 1).replacen("  warning ", "warning: ", 1);
    if let Some(hint) = hint {
        let _ = writeln!(text, "  hint: {hint}");
    }
    text
}

fn theme(colours: bool) -> GraphicalTheme {
    let mut theme = if colours { GraphicalTheme::unicode() } else { GraphicalTheme::unicode_nocolor() };
    theme.characters.error = "error".into();
    theme.characters.warning = "warning".into();
    theme
}

/// A configuration problem, adapted for miette.
#[derive(Debug)]
struct ConfigDiagnostic<'a> {
    problem: &'a ConfigProblem,
    span: std::ops::Range<usize>,
    file: &'a NamedSource<String>,
}

impl std::fmt::Display for ConfigDiagnostic<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.problem.message)
    }
}

impl std::error::Error for ConfigDiagnostic<'_> {}

impl miette::Diagnostic for ConfigDiagnostic<'_> {
    fn severity(&self) -> Option<miette::Severity> {
        Some(match self.problem.severity {
            Severity::Error => miette::Severity::Error,
            Severity::Warning => miette::Severity::Warning,
        })
    }

    fn source_code(&self) -> Option<&dyn miette::SourceCode> {
        Some(self.file)
    }

    fn labels(&self) -> Option<Box<dyn Iterator<Item = LabeledSpan> + '_>> {
        let label =
            |text: &str, span: &std::ops::Range<usize>| LabeledSpan::new(Some(text.to_owned()), span.start, span.len());
        let first = LabeledSpan::new_primary_with_span(Some(self.problem.label.clone()), self.span.clone());
        let second = self.problem.also.as_ref().map(|(span, text)| label(text, span));
        Some(Box::new(std::iter::once(first).chain(second)))
    }
}
