//! Where `${VAR}` gets its value: the environment first, then `.env` beside the file, then Doppler.
//!
//! Made once per load. Invariant: the process's own environment is read and never changed, and a source that was
//! asked for and failed stops the load; it is never taken for empty.

use std::collections::BTreeMap;
use std::path::Path;

use super::problem::ConfigError;
use super::{doppler, dotenv};

/// The sources of variables, in order of precedence.
#[derive(Clone, Default)]
pub struct VariableSources {
    given: BTreeMap<String, String>,
    process: bool,
    dotenv: dotenv::DotenvEntries,
    doppler: Option<BTreeMap<String, String>>,
    doppler_timeout: Option<std::time::Duration>,
    /// The message and the hint of a failed fetch, so that each further variable does not wait again.
    doppler_failure: Option<(String, String)>,
}

impl std::fmt::Debug for VariableSources {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let names =
            self.given.keys().chain(self.dotenv.keys()).chain(self.doppler.iter().flatten().map(|(name, _)| name));
        f.debug_set().entries(names).finish()
    }
}

impl VariableSources {
    /// The environment of this process.
    #[must_use]
    pub fn from_process() -> Self {
        Self { process: true, ..Self::default() }
    }

    /// Gives up on Doppler after `timeout`, instead of after its last attempt.
    #[doc(hidden)]
    #[must_use]
    pub fn with_doppler_timeout(self, timeout: Option<std::time::Duration>) -> Self {
        Self { doppler_timeout: timeout, ..self }
    }

    /// These variables and no others: for programs that keep their settings elsewhere, and for tests.
    pub fn of<K: Into<String>, V: Into<String>>(given: impl IntoIterator<Item = (K, V)>) -> Self {
        Self { given: given.into_iter().map(|(k, v)| (k.into(), v.into())).collect(), ..Self::default() }
    }

    /// Reads `.env` in `folder`, when there is one. What the environment has already keeps its value.
    pub(crate) fn read_dotenv(&mut self, folder: &Path) -> Result<(), ConfigError> {
        let path = folder.join(".env");
        match std::fs::read(&path) {
            Ok(bytes) => self.dotenv = dotenv::parse(&bytes, |name| self.get(name)),
            // A directory of this name is usually a Python virtual environment.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound || path.is_dir() => {}
            Err(error) => {
                return Err(ConfigError::Variables {
                    message: format!("{}: cannot be read: {error}", path.display()),
                    hint: "check the file's permissions".into(),
                });
            }
        }
        Ok(())
    }

    /// Like [`VariableSources::get`], but fails if the variable's line in `.env` is malformed.
    fn require_valid(&self, name: &str) -> Result<Option<String>, ConfigError> {
        match (self.get(name), self.dotenv.get(name)) {
            (None, Some(Err(line))) => Err(ConfigError::Variables {
                message: format!(
                    "line {line} of .env, which sets {name}, is malformed: check its quotes, its references and that it is UTF-8"
                ),
                hint: "put the whole value in one pair of quotes".into(),
            }),
            (value, _) => Ok(value),
        }
    }

    /// Fetches from Doppler when `DOPPLER_TOKEN` is set and that has not happened yet.
    pub(crate) fn read_doppler(&mut self) -> Result<(), ConfigError> {
        if self.doppler.is_some() {
            return Ok(());
        }
        if let Some((message, hint)) = self.doppler_failure.clone() {
            return Err(ConfigError::Variables { message, hint });
        }

        let secrets = match self.require_valid("DOPPLER_TOKEN")? {
            Some(token) if !token.is_empty() => doppler::fetch(&doppler::DopplerRequest {
                token: token.into(),
                host: self.require_valid("DOPPLER_API_HOST")?,
                project: self.require_valid("DOPPLER_PROJECT")?,
                config: self.require_valid("DOPPLER_CONFIG")?,
                total_timeout: self.doppler_timeout,
            }),
            _ => Ok(BTreeMap::new()),
        };
        if let Err(ConfigError::Variables { message, hint }) = &secrets {
            self.doppler_failure = Some((message.clone(), hint.clone()));
        }

        self.doppler = Some(secrets?);
        Ok(())
    }

    /// Looks `name` up everywhere; Doppler is asked only now when it was not before.
    pub(crate) fn lookup(&mut self, name: &str) -> Result<Option<String>, ConfigError> {
        if let Some(value) = self.require_valid(name)? {
            return Ok(Some(value));
        }
        self.read_doppler()?;
        Ok(self.doppler.as_ref().and_then(|secrets| secrets.get(name)).cloned())
    }

    /// The variables that a child process does not inherit, with the values that `${NAME}` has.
    pub(crate) fn additions(&self) -> BTreeMap<String, String> {
        let is_inherited = |name: &str| self.process && std::env::var_os(name).is_some();
        let dotenv = self.dotenv.iter().filter_map(|(name, value)| Some((name, value.as_ref().ok()?)));
        let loaded = self.doppler.iter().flatten().chain(dotenv).filter(|(name, _)| !is_inherited(name));
        loaded.chain(&self.given).map(|(name, value)| (name.clone(), value.clone())).collect()
    }

    /// The other sources alone.
    pub(crate) fn without_dotenv(&self) -> Self {
        Self { dotenv: dotenv::DotenvEntries::new(), ..self.clone() }
    }

    /// The variables that get their value from `.env`, and have another in the file at `path`.
    pub(crate) fn overridden_by_dotenv(&self, path: &Path) -> Vec<String> {
        // A password manager may supply the file as a named pipe, whose read would block.
        if !path.is_file() {
            return Vec::new();
        }
        let Ok(bytes) = std::fs::read(path) else { return Vec::new() };

        let environment = self.without_dotenv();
        let mut entries = dotenv::parse(&bytes, |name| self.get(name));
        entries.retain(|name, entry| match (self.dotenv.get(name), entry) {
            (Some(Ok(exported)), Ok(value)) => exported != value && environment.get(name).is_none(),
            _ => false,
        });
        entries.into_keys().collect()
    }

    /// Looks `name` up without Doppler.
    pub(crate) fn get(&self, name: &str) -> Option<String> {
        self.given
            .get(name)
            .cloned()
            .or_else(|| self.process.then(|| std::env::var(name).ok()).flatten())
            .or_else(|| self.dotenv.get(name)?.clone().ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_environment_goes_before_dotenv() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join(".env"), "# c\nA=file\nexport B=\"from file\"\nB=later\nC='x y'\n").unwrap();
        let mut variables = VariableSources::of([("A", "environment")]);
        variables.read_dotenv(folder.path()).unwrap();
        assert_eq!(variables.lookup("A").unwrap().as_deref(), Some("environment"));
        assert_eq!(variables.lookup("B").unwrap().as_deref(), Some("later"));
        assert_eq!(variables.lookup("C").unwrap().as_deref(), Some("x y"));
        assert_eq!(variables.lookup("D").unwrap(), None);
        assert!(std::env::var("B").is_err(), "the process's environment was changed");
    }

    #[test]
    fn a_malformed_line_fails_on_use_without_showing_the_value() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join(".env"), "PASSWORD='hunter22\n").unwrap();
        let mut variables = VariableSources::of([("A", "b")]);
        variables.read_dotenv(folder.path()).unwrap();
        let error = variables.lookup("PASSWORD").unwrap_err().to_string();
        assert!(error.contains("line 1 of .env, which sets PASSWORD, is malformed"), "{error}");
        assert!(!error.contains("hunter22"), "{error}");
    }
}
