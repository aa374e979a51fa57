//! The inputs for building a destination, apart from its own keys.

use std::path::Path;

use super::variables::VariableSources;

/// The context of the configuration in which a destination is built.
pub(crate) struct BuildContext<'a> {
    /// Directory of the configuration file.
    pub(crate) folder: &'a Path,
    /// Ignore `connection`: its variables are not resolved.
    pub(crate) skip_connections: bool,
    /// The sources of the variables that handlers and writers get.
    pub(crate) variables: &'a VariableSources,
}
