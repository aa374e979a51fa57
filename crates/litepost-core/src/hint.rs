//! Advice for an operator, with the commands that it suggests as data. [`hint!`](crate::hint!) builds one.
//!
//! Invariant: [`Hint::render_spans`] is the only way to text, so no command is shown without a [`HintScope`].

mod command;

use std::fmt::{self, Display};

pub use command::{Argument, DbDirTest, HintScope, OutboxFlag, quoted};
use command::{CommandOutbox, SuggestedCommand};

/// A text that may suggest commands. Converting a string gives one without any.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Hint(Vec<HintPart>);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum HintPart {
    Text(String),
    Command(SuggestedCommand),
}

/// A piece of a rendered hint.
pub enum HintSpan<'a> {
    /// Prose.
    Text(&'a str),
    /// A command line for a POSIX shell.
    Command(String),
}

impl Hint {
    /// The hint's prose, and its commands with the flags that select the outboxes of `scope`.
    pub fn render_spans<'a>(&'a self, scope: &'a HintScope) -> impl Iterator<Item = HintSpan<'a>> {
        self.0.iter().map(|part| match part {
            HintPart::Text(text) => HintSpan::Text(text),
            HintPart::Command(command) => HintSpan::Command(command.render(scope)),
        })
    }

    /// Those spans as plain text, with each command in backticks.
    #[must_use]
    pub fn render(&self, scope: &HintScope) -> String {
        let to_text = |span| match span {
            HintSpan::Text(text) => text.to_owned(),
            HintSpan::Command(command) => format!("`{command}`"),
        };
        self.render_spans(scope).map(to_text).collect()
    }

    /// Whether there is no advice.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Appends text, or another hint.
    #[must_use]
    pub fn then(mut self, piece: &(impl HintPiece + ?Sized)) -> Self {
        piece.append_to(&mut self);
        self
    }

    /// Appends the command `litepost NAME ARGUMENTS`.
    #[must_use]
    pub fn then_command(mut self, name: &str, arguments: impl IntoIterator<Item = Argument>) -> Self {
        self.0.push(HintPart::Command(SuggestedCommand::new(name, arguments.into_iter().collect())));
        self
    }

    /// Joins hints, and leaves out the empty ones.
    pub fn join(hints: impl IntoIterator<Item = Self>, separator: &str) -> Self {
        let hints = hints.into_iter().filter(|hint| !hint.is_empty());
        hints.reduce(|joined, hint| joined.then(separator).then(&hint)).unwrap_or_default()
    }

    /// Says which outbox the hint is about, unless it has one. Among several, its commands then act on no other.
    #[must_use]
    pub fn about(self, outbox: impl Display) -> Self {
        self.with_outbox(|| CommandOutbox::AmongSelected(outbox.to_string()))
    }

    /// Makes every command name `file`, in any scope. This suits a replica's source, which needs no configuration.
    #[must_use]
    pub fn only_for(self, file: impl Display) -> Self {
        self.with_outbox(|| CommandOutbox::Only(file.to_string()))
    }

    fn with_outbox(mut self, outbox: impl Fn() -> CommandOutbox) -> Self {
        for part in &mut self.0 {
            if let HintPart::Command(command) = part {
                command.outbox.get_or_insert_with(&outbox);
            }
        }
        self
    }

    /// Separates the prose before its first command from the rest.
    #[must_use]
    pub fn split_prose(mut self) -> (String, Self) {
        let Some(HintPart::Text(prose)) = self.0.first().cloned() else { return (String::new(), self) };
        self.0.remove(0);
        (prose, self)
    }

    /// Passes its prose and the values in its commands to `edit`, which may mask or shorten them.
    pub fn edit_texts(&mut self, mut edit: impl FnMut(&mut String)) {
        for part in &mut self.0 {
            match part {
                HintPart::Text(text) => edit(text),
                HintPart::Command(command) => command.values_mut().for_each(&mut edit),
            }
        }
    }

    fn push_text(&mut self, text: &str) {
        match self.0.last_mut() {
            Some(HintPart::Text(last_text)) => last_text.push_str(text),
            _ if text.is_empty() => {}
            _ => self.0.push(HintPart::Text(text.to_owned())),
        }
    }
}

impl fmt::Debug for Hint {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "Hint({:?})", self.render(&HintScope::default()))
    }
}

impl<T: Display> From<T> for Hint {
    fn from(text: T) -> Self {
        Self::default().then(&text)
    }
}

/// What a hint can include: anything that can be displayed, or another hint.
pub trait HintPiece {
    /// Adds this to the end of `hint`.
    fn append_to(&self, hint: &mut Hint);
}

impl<T: Display + ?Sized> HintPiece for T {
    fn append_to(&self, hint: &mut Hint) {
        hint.push_text(&self.to_string());
    }
}

impl HintPiece for Hint {
    fn append_to(&self, hint: &mut Hint) {
        for part in &self.0 {
            match part {
                HintPart::Text(text) => hint.push_text(text),
                HintPart::Command(_) => hint.0.push(part.clone()),
            }
        }
    }
}

impl HintPiece for &Hint {
    fn append_to(&self, hint: &mut Hint) {
        (**self).append_to(hint);
    }
}
