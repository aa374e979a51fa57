//! The hints whose commands name a destination.
//!
//! Errors hold their hint as a static string, so each remedy also has a form with a placeholder.

use std::sync::LazyLock;

use crate::text::quoted;

/// Advice on a refusal or a problem of one destination.
#[derive(Clone, Copy)]
pub(crate) enum Remedy {
    ResolveDeadLetters,
    ReplayOutOfOrder,
    AcceptGap,
    Resume,
    RecoverLoss,
}

impl Remedy {
    /// In the order of their declaration.
    const ALL: [Self; 5] =
        [Self::ResolveDeadLetters, Self::ReplayOutOfOrder, Self::AcceptGap, Self::Resume, Self::RecoverLoss];

    /// The hint, with the word `DESTINATION` in place of a name.
    pub(crate) fn hint(self) -> &'static str {
        static HINTS: LazyLock<[String; 5]> =
            LazyLock::new(|| Remedy::ALL.map(|remedy| remedy.hint_for("DESTINATION")));
        &HINTS[self as usize]
    }

    /// The remedy that an error holds as its hint.
    pub(crate) fn from_hint(hint: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|remedy| remedy.hint() == hint)
    }

    /// The hint for one destination.
    pub(crate) fn hint_for(self, destination: &str) -> String {
        let name = quoted(destination);
        match self {
            Self::ResolveDeadLetters => format!(
                "save them with `litepost dead export --destination {name}`, then run `litepost dead discard --all \
                 --destination {name}`"
            ),
            Self::ReplayOutOfOrder => format!(
                "replay with --out-of-order instead of --in-order; if the replay then waits, release the held events with \
                 `litepost resume {name} --key KEY` (or `--topic TOPIC`)"
            ),
            Self::AcceptGap => format!("restore the events, or accept their loss with `litepost skip {name} --hole`"),
            Self::Resume => format!("run `litepost resume {name}`"),
            Self::RecoverLoss => format!(
                "restore the destination's data, run `litepost rewind {name} --lost` to apply the missing events again, \
                 or run `litepost skip {name} --lost` to continue without them"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Remedy;
    use crate::StoreError;

    #[test]
    fn a_refusal_names_the_destination_in_its_commands() {
        for remedy in Remedy::ALL {
            let error = StoreError::Refused { message: String::new(), way_out: remedy.hint() };
            assert_eq!(error.hint(), remedy.hint_for("DESTINATION"));
            assert!(error.hint_for("my shop.a").contains(" 'my shop.a'"), "{}", error.hint());
        }
        assert_eq!(StoreError::NotMigrated.hint_for("shop.a"), StoreError::NotMigrated.hint());
    }
}
