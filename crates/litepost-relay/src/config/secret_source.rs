//! A configuration string whose value came from a file, a command or a credential, and can be resolved again.

use std::path::Path;
use std::sync::Arc;

use litepost_connect::mask::SecretMasks;

use super::interpolate::{VariableResolver, resolve_text};
use super::secrets::REFERENCES;
use super::variables::VariableSources;

/// The unresolved string, with what is needed to resolve it.
#[derive(Debug)]
pub(crate) struct SecretReference {
    text: String,
    path: String,
    variables: VariableSources,
}

impl SecretReference {
    /// `None` unless resolving `text` has read a file or run a command. It added the masks from `first_mask` on.
    pub(super) fn of(text: &str, path: &str, resolver: &VariableResolver<'_>, first_mask: usize) -> Option<Arc<Self>> {
        let is_external =
            |shown: &str| shown.strip_prefix("${").is_some_and(|rest| REFERENCES.iter().any(|w| rest.starts_with(w)));
        let external = resolver.masks.iter().skip(first_mask).any(|(_, shown)| is_external(shown));
        external.then(|| Arc::new(Self { text: text.into(), path: path.into(), variables: resolver.variables.clone() }))
    }

    /// The current value. Paths are relative to `folder`. Its secret parts are added to `secrets`.
    pub(super) fn resolve(&self, folder: &Path, secrets: &mut SecretMasks) -> Result<String, String> {
        let variables = &mut self.variables.clone();
        let mut resolver = VariableResolver { variables, folder, skip_connections: false, masks: Vec::new() };
        match resolve_text(&self.text, &self.path, true, &mut resolver) {
            Ok((text, _)) => {
                super::conceal::add_text(&self.path, &text, &resolver.masks, secrets);
                Ok(text)
            }
            Err(fault) => Err(fault.into_problem(&self.path, 0..0).message),
        }
    }
}
