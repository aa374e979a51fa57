//! Finding, reading and checking a configuration file.
//!
//! Called by the command line and by programs. Invariant: one run reports everything that is wrong.

use std::io::Read as _;
use std::path::{Path, PathBuf};

use super::admin::{self, AdminConfig};
use super::files::OutboxFile;
use super::interpolate::VariableResolver;
use super::problem::{ConfigError, ConfigProblem, ConfigSource, FINDINGS_MAX, Severity, folder_of};
use super::reader::{self, TomlNode};
use super::resolve::{self, App};
use super::values::{ByteSize, ValueKind as _, show_bytes};
use super::variables::VariableSources;
use super::{masked, spec};

/// The names that are looked for, in this order.
pub const FILE_NAMES: [&str; 2] = ["litepost.toml", "outbox.toml"];
/// The default size limit. A larger file is usually a log or a database, named by mistake.
const BYTES_MAX: i64 = 1 << 20;
/// The variable that changes the size limit.
const BYTES_MAX_VARIABLE: &str = "LITEPOST_MAX_CONFIG_BYTES";

/// A configuration without errors.
#[derive(Clone, Debug)]
pub struct Config {
    /// The file and its text.
    pub source: ConfigSource,
    /// The folder that its relative paths start from.
    pub folder: PathBuf,
    /// Where operators look.
    pub admin: AdminConfig,
    /// The applications.
    pub apps: Vec<App>,
    /// What is probably not meant.
    pub warnings: Vec<ConfigProblem>,
}

/// How much of a configuration is needed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LoadPurpose {
    /// To deliver: every variable must resolve, every destination must be possible.
    #[default]
    Deliver,
    /// To inspect outboxes. `connection` tables stay unresolved, so no secret is needed.
    Look,
}

impl Config {
    /// The configuration file in `folder`: `litepost.toml`, otherwise `outbox.toml`.
    pub fn find(folder: &Path) -> Result<PathBuf, ConfigError> {
        FILE_NAMES
            .iter()
            .map(|name| folder.join(name))
            .find(|path| path.exists())
            .ok_or_else(|| ConfigError::NotFound { folder: folder.to_path_buf() })
    }

    /// Loads a file with the variables of this process, `.env` beside the file, and Doppler.
    ///
    /// ```
    /// use litepost_relay::config::{AppBuilder, AppOptions as _, Config, ConfigBuilder, LoadPurpose, TargetBuilder};
    ///
    /// # let folder = tempfile::tempdir()?;
    /// let path = folder.path().join("litepost.toml");
    /// std::fs::write(
    ///     &path,
    ///     "[app.shop]\n\
    ///      database = 'shop.db'\n\
    ///      [app.shop.sink.audit]\n\
    ///      type = 'file'\n\
    ///      connection = { path = 'events.jsonl' }\n",
    /// )?;
    /// let loaded = Config::load(&path, LoadPurpose::Deliver)?;
    ///
    /// // The same in code: what is a table in the file is a builder, what is a key is a method of its name.
    /// let audit = TargetBuilder::new("audit", "file").connection("path", "events.jsonl");
    /// let app = AppBuilder::new("shop").database("shop.db").sink(audit);
    /// let built = ConfigBuilder::new().app(app).build(folder.path())?;
    ///
    /// assert_eq!(loaded.files()[0].location, built.files()[0].location);
    /// let relay = loaded.relay();
    /// assert_eq!(*relay.sources[0].destinations[0].name, *"shop.audit");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn load(path: &Path, purpose: LoadPurpose) -> Result<Self, ConfigError> {
        Self::load_with(path, VariableSources::from_process(), purpose)
    }

    /// As [`Config::load`], with other variables.
    pub fn load_with(path: &Path, mut variables: VariableSources, purpose: LoadPurpose) -> Result<Self, ConfigError> {
        let text = read_file(path, &variables)?;
        let folder = folder_of(path);
        variables.read_dotenv(&folder)?;
        if purpose == LoadPurpose::Deliver {
            variables.read_doppler()?;
        }
        let source = ConfigSource { path: Some(path.to_path_buf()), text };
        let mut problems = Vec::new();
        let mut resolver = VariableResolver {
            variables: &mut variables,
            folder: &folder,
            skip_connections: purpose == LoadPurpose::Look,
            masks: Vec::new(),
        };
        let root = reader::parse(&source.text, &mut resolver, &mut problems);
        let masks = resolver.masks;
        finish(source, folder, &root, &masks, &variables, purpose, problems)
    }

    /// A configuration built in code.
    pub(crate) fn from_table(table: toml::Table, folder: &Path) -> Result<Self, ConfigError> {
        let root = reader::from_toml(&toml::Value::Table(table));
        finish(
            ConfigSource::default(),
            folder.to_path_buf(),
            &root,
            &[],
            &VariableSources::default(),
            LoadPurpose::Deliver,
            Vec::new(),
        )
    }

    /// Every outbox file, with what is delivered from it.
    #[must_use]
    pub fn files(&self) -> Vec<OutboxFile> {
        self.apps.iter().flat_map(App::files).collect()
    }

    /// The configuration with connections masked, as TOML.
    #[must_use]
    pub fn masked(&self) -> String {
        // The text has been parsed before. Comments are dropped, because they may contain secrets too.
        let Ok(table) = self.source.text.parse::<toml::Table>() else { return String::new() };
        toml::to_string_pretty(&masked::table(&table)).unwrap_or_default()
    }
}

pub(super) fn read_file(path: &Path, variables: &VariableSources) -> Result<String, ConfigError> {
    let fault = |error: std::io::Error| ConfigError::Read { path: path.to_path_buf(), error };
    let limit = match variables.get(BYTES_MAX_VARIABLE).filter(|text| !text.is_empty()) {
        Some(text) => ByteSize::read(&reader::from_toml(&toml::Value::String(text))).map_err(|_| {
            fault(std::io::Error::other(format!("{BYTES_MAX_VARIABLE} must be {}", ByteSize::describe())))
        })?,
        None => ByteSize(BYTES_MAX),
    };
    let (limit, mut bytes) = (limit.0.unsigned_abs(), Vec::new());
    // A device has no size and no end.
    std::fs::File::open(path).and_then(|file| file.take(limit + 1).read_to_end(&mut bytes)).map_err(fault)?;
    if bytes.len() as u64 > limit {
        let limit = show_bytes(bytes.len() - 1);
        let message = format!("the file is larger than {limit}, the limit for a configuration ({BYTES_MAX_VARIABLE})");
        return Err(fault(std::io::Error::other(message)));
    }
    String::from_utf8(bytes).map_err(|error| {
        let valid = error.utf8_error().valid_up_to();
        let line = error.as_bytes()[..valid].split(|byte| *byte == b'\n').count();
        fault(std::io::Error::new(std::io::ErrorKind::InvalidData, format!("line {line} is not valid UTF-8")))
    })
}

fn finish(
    source: ConfigSource,
    folder: PathBuf,
    root: &TomlNode,
    masks: &[(String, String)],
    variables: &VariableSources,
    purpose: LoadPurpose,
    mut problems: Vec<ConfigProblem>,
) -> Result<Config, ConfigError> {
    let syntax_errors = !problems.is_empty() && problems.iter().any(|problem| problem.key.is_empty());
    let mut specs = spec::read(root, &mut problems);
    let table = root.entries().unwrap_or_default().iter().find(|entry| entry.key == "admin");
    let admin = table.map(|entry| match purpose {
        LoadPurpose::Deliver => admin::read(entry, &mut problems),
        LoadPurpose::Look => admin::read_freshness(entry),
    });
    if syntax_errors {
        // What the parser has made up in place of a broken value has no place in the file.
        problems.retain(|problem| problem.key.is_empty() || problem.span.as_ref().is_none_or(|span| !span.is_empty()));
        // Nor has a key that stands at the top because the header above it cannot be read.
        problems.retain(|problem| problem.key.is_empty() || problem.key.contains('.'));
    }
    // After a syntax error half of the file may be missing from the tree: what it says is told, what it lacks is not.
    let mut apps = if syntax_errors {
        Vec::new()
    } else {
        if specs.is_empty() && problems.is_empty() {
            problems.push(
                ConfigProblem::error("app", "there is no app")
                    .hint("add [app.NAME] with database = \"…\", and a destination such as [app.NAME.sink.S]"),
            );
        }
        if admin.as_ref().is_none_or(|admin| admin.freshness_ms.is_none()) {
            problems.extend(specs.iter().flat_map(super::traps::long_timeout_warnings));
        }
        resolve::resolve(&mut specs, &folder, variables, purpose == LoadPurpose::Look, &mut problems)
    };
    super::valid_part::retain_valid(&mut apps, &specs, &problems);

    problems.sort_by_key(|problem| problem.span.as_ref().map_or(usize::MAX, |span| span.start));
    few(&mut problems);
    for problem in &mut problems {
        super::problem_masks::mask_problem(problem, root, masks);
    }

    let config = Config { source, folder, admin: admin.unwrap_or_default(), apps, warnings: Vec::new() };
    if problems.iter().any(|problem| problem.severity == Severity::Error) {
        return Err(ConfigError::Invalid {
            source_file: config.source.clone(),
            problems,
            valid_part: Box::new(config),
        });
    }
    Ok(Config { warnings: problems, ..config })
}

/// Keeps the first findings, errors before warnings, and says how many there are beside them.
fn few(problems: &mut Vec<ConfigProblem>) {
    let more = problems.len().saturating_sub(FINDINGS_MAX);
    if more > 0 {
        let is_only_advice = problems.iter().all(ConfigProblem::is_advice);
        problems.sort_by_key(|problem| problem.severity);
        problems.truncate(FINDINGS_MAX);
        // A warning when all of them are.
        let severity = problems.first().map_or(Severity::Warning, |first| first.severity);
        let message = format!("{more} more findings are not shown");
        problems.push(if is_only_advice {
            ConfigProblem::advice("", message)
        } else {
            ConfigProblem { severity, ..ConfigProblem::error("", message) }
        });
    }
}
