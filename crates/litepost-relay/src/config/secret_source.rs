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
    key_path: String,
    variables: VariableSources,
}

impl SecretReference {
    /// `None` unless resolving `text` has read a file or run a command. It added the masks from `first_mask` on.
    pub(super) fn of(
        text: &str,
        key_path: &str,
        resolver: &VariableResolver<'_>,
        first_mask: usize,
    ) -> Option<Arc<Self>> {
        // A mask pairs a resolved value with its reference, such as `${file:…}`, `${cmd:…}` or `${credential:…}`.
        let is_external = |reference: &str| {
            reference.strip_prefix("${").is_some_and(|rest| REFERENCES.iter().any(|prefix| rest.starts_with(prefix)))
        };
        let has_external_source = resolver.masks.iter().skip(first_mask).any(|(_, reference)| is_external(reference));

        has_external_source.then(|| {
            Arc::new(Self { text: text.into(), key_path: key_path.into(), variables: resolver.variables.clone() })
        })
    }

    /// The current value. Paths are relative to `folder`. Its secret parts are added to `secrets`.
    pub(super) fn resolve(&self, folder: &Path, secrets: &mut SecretMasks) -> Result<String, String> {
        let variables = &mut self.variables.clone();
        let mut resolver = VariableResolver { variables, folder, skip_connections: false, masks: Vec::new() };

        let is_in_connection = true;
        match resolve_text(&self.text, &self.key_path, is_in_connection, &mut resolver) {
            Ok((text, _)) => {
                super::conceal::collect_text_secrets(&self.key_path, &text, &resolver.masks, secrets);
                Ok(text)
            }
            Err(error) => {
                let unused_span = 0..0;
                Err(error.into_problem(&self.key_path, unused_span).message)
            }
        }
    }
}
