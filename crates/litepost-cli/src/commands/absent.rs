//! Stand-ins for what this build's Cargo features leave out. Each fails with the name of the missing feature.

use crate::failure::CommandError;

/// The error for a command or option, named by `subject`, that needs the Cargo feature `feature`.
pub(super) fn missing_feature_error(subject: &str, feature: &str) -> CommandError {
    CommandError::user(
        format!("{subject} needs the Cargo feature \"{feature}\", which this build does not have"),
        litepost_relay::sinks::rebuild_hint(feature),
    )
}

/// Accepts any arguments, so that the error is about the feature.
#[cfg(not(all(feature = "top", feature = "torture", target_os = "linux")))]
#[derive(Debug, clap::Args)]
pub(crate) struct AnyArguments {
    #[arg(hide = true, allow_hyphen_values = true, trailing_var_arg = true)]
    arguments: Vec<std::ffi::OsString>,
}

#[cfg(not(feature = "top"))]
pub(crate) mod top {
    pub(crate) use super::AnyArguments as TopCommand;

    pub(crate) fn run(_: &TopCommand, _: &mut litepost_core::HintScope) -> Result<(), super::CommandError> {
        Err(super::missing_feature_error("litepost top", "top"))
    }
}

#[cfg(not(all(feature = "torture", target_os = "linux")))]
pub(crate) mod torture {
    pub(crate) use self::run as produce;
    pub(crate) use super::{AnyArguments as TortureCommand, AnyArguments as TortureProducerCommand};

    pub(crate) fn run(_: &TortureCommand) -> Result<(), super::CommandError> {
        // Its faults need `prlimit` and `/proc`.
        if !cfg!(target_os = "linux") {
            let hint = litepost_core::hint!("run `litepost demo` for a short crash test");
            return Err(super::CommandError::user("litepost torture is only available on Linux", hint));
        }
        Err(super::missing_feature_error("litepost torture", "torture"))
    }
}
