//! `litepost init`: a commented configuration that passes `check`, and what runs it as a service.
//!
//! Asks on a terminal for what no flag says. Invariant: an existing file is never overwritten without `--force`.

mod compose;
mod handler;
mod paths;

use std::io::{BufRead as _, IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use litepost_core::hint;
use litepost_relay::config::{Config, LoadPurpose};

use crate::failure::CommandError;
use crate::output::BufferedStdout;
use crate::{platform, workdir};

const EXAMPLES: &str = "\
Examples:
  litepost init                                          prompt for settings and write litepost.toml
  litepost init --database shop.db --sink handler        also write a first handler
  litepost init --database shop.db --sink handler --to mail:send
  litepost init --database shop.db --sink file --to events.jsonl
  litepost init /etc/litepost --database /srv/shop/shop.db --sink webhook --to https://example.com/hook --systemd";

const DEFAULT_URL: &str = "http://127.0.0.1:8080/events";

/// Write a configuration to start from.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, infer_long_args = true, args_override_self = true)]
pub(crate) struct InitCommand {
    /// The directory to write to
    #[arg(default_value = ".")]
    folder: PathBuf,
    /// The app's name
    #[arg(long, value_name = "NAME")]
    app: Option<String>,
    /// The application's database: a file relative to the output directory, or a postgres:// URL
    #[arg(long, value_name = "FILE", conflicts_with = "db_dir")]
    database: Option<String>,
    /// Use a directory with one outbox file per table, relative to the output directory
    #[arg(long, value_name = "FOLDER")]
    db_dir: Option<String>,
    /// Destination type
    #[arg(long, value_enum)]
    sink: Option<SinkKind>,
    /// The handler's function (module:function for Python, ./file.js:export for Node.js), the file's path or the URL
    #[arg(long, value_name = "FUNCTION|PATH|URL")]
    to: Option<String>,
    /// Topics to deliver; repeatable [default: all]
    #[arg(long, value_name = "PATTERN")]
    topic: Vec<String>,
    /// Write a hardened systemd unit too
    #[arg(long)]
    systemd: bool,
    /// Write a compose file too
    #[arg(long)]
    compose: bool,
    /// Overwrite files that exist
    #[arg(long)]
    force: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum SinkKind {
    /// A Python or Node.js function
    Handler,
    /// JSON lines in a file
    File,
    /// POST requests to a webhook
    #[value(name = "webhook", alias = "http")]
    Http,
    /// JSON lines on stdout
    Stdout,
}

struct InitAnswers {
    app: String,
    outbox: (&'static str, String),
    is_postgres: bool,
    sink: SinkKind,
    to: String,
    topics: Vec<String>,
}

impl InitAnswers {
    /// A webhook's URL can have a token in any part.
    fn may_have_secret(&self) -> bool {
        self.is_postgres || self.sink == SinkKind::Http
    }
}

/// Writes the files and checks them.
pub(crate) fn run(command: &InitCommand) -> Result<(), CommandError> {
    let answers = answers(command)?;
    let is_handler = answers.sink == SinkKind::Handler;
    if is_handler && command.compose {
        return Err(CommandError::user(
            "--compose uses the relay's own image, which has no interpreter for a handler",
            hint!("start the application in its image with `litepost run -- COMMAND`; see docs/start/deploy.md"),
        ));
    }
    std::fs::create_dir_all(&command.folder).map_err(|error| cannot_write(&command.folder, &error))?;
    let mut files = vec![("litepost.toml", configuration(&answers))];
    if is_handler {
        files.extend(handler::starter_file(&command.folder, &answers.to));
    }
    if command.systemd {
        files.push(("litepost.service", unit(&command.folder, &answers)?));
    }
    let mut names = files.iter().map(|(name, _)| *name).chain(command.compose.then_some(compose::FILE_NAME));
    if !command.force
        && let Some(name) = names.find(|name| command.folder.join(name).exists())
    {
        return Err(CommandError::user(
            format!("{} already exists", command.folder.join(name).display()),
            "nothing was written; --force overwrites it",
        ));
    }
    let mut out = BufferedStdout::new();
    for (name, text) in &files {
        let path = command.folder.join(name);
        let is_private = *name == "litepost.toml" && answers.may_have_secret();
        let written = if is_private { platform::write_private(&path, text) } else { std::fs::write(&path, text) };
        written.map_err(|error| cannot_write(&path, &error))?;
        out.line(format_args!("wrote {}", path.display()))?;
    }
    if command.compose {
        compose::write_compose_file(&command.folder, &answers, &mut out)?;
    }
    // What is written must pass, whatever was answered.
    Config::load(&command.folder.join("litepost.toml"), LoadPurpose::Deliver)?;
    if answers.may_have_secret() {
        out.line(
            "litepost.toml holds a URL, so keep it private: if the relay runs as another user, make that user its owner",
        )?;
    }
    if is_handler && let Some(registry) = handler::needed_package_registry(&command.folder, &answers.to) {
        out.line(format_args!("the handler needs litepost's {registry} package; see docs/start/install.md"))?;
    }
    out.line("\nNext:")?;
    let place = |name: &str| litepost_core::quoted(&command.folder.join(name).display().to_string());
    let is_working_directory = litepost::location::real(&command.folder) == litepost::location::real(Path::new("."));
    let config_flag =
        if is_working_directory { String::new() } else { format!(" --config {}", place("litepost.toml")) };
    out.line(format_args!("  litepost migrate{config_flag}"))?;
    if !command.compose {
        out.line(format_args!("  litepost run{config_flag}"))?;
    } else if is_working_directory {
        out.line("  docker compose up")?;
    } else {
        out.line(format_args!("  docker compose -f {} up", place(compose::FILE_NAME)))?;
    }
    out.flush()
}

fn cannot_write(path: &Path, error: &std::io::Error) -> CommandError {
    CommandError::user(format!("{} cannot be written: {error}", path.display()), "check the path and the permissions")
}

fn answers(command: &InitCommand) -> Result<InitAnswers, CommandError> {
    let ask = std::io::stdin().is_terminal() && std::io::stderr().is_terminal();
    let outbox = match (&command.database, &command.db_dir) {
        (_, Some(folder)) => ("db_dir", folder.clone()),
        (Some(database), None) => ("database", database.clone()),
        (None, None) => ("database", question(ask, "The application's database", "app.db")?),
    };
    let url = crate::args::postgres_url(outbox.1.as_ref()).transpose();
    let url = url.map_err(|why| CommandError::user(why, "nothing was written"))?;
    let name = url.as_ref().map_or(&*outbox.1, |url| url.name().split('?').next().unwrap_or_default());
    let default_app = Path::new(name).file_stem().and_then(|stem| stem.to_str()).unwrap_or("app");
    let default_app: String = default_app.chars().filter(|c| c.is_alphanumeric() || "_-".contains(*c)).collect();
    let default_app = if default_app.is_empty() { "app".to_owned() } else { default_app };
    let app = match &command.app {
        Some(app) => app.clone(),
        None => question(ask, "The app's name", &default_app)?,
    };
    let sink = match command.sink {
        Some(sink) => sink,
        None => match question(ask, "Destination type (handler, file, webhook, stdout)", "file")?.as_str() {
            "handler" => SinkKind::Handler,
            "file" => SinkKind::File,
            "webhook" | "http" => SinkKind::Http,
            "stdout" => SinkKind::Stdout,
            other => {
                return Err(CommandError::user(
                    format!("{other:?} is not one of handler, file, webhook, stdout"),
                    hint!("see `litepost sinks`"),
                ));
            }
        },
    };
    let to = match (&command.to, sink) {
        (Some(to), _) => to.clone(),
        (None, SinkKind::Handler) => question(ask, "The function", handler::default_function(&command.folder))?,
        (None, SinkKind::File) => question(ask, "The file", "events.jsonl")?,
        (None, SinkKind::Http) => question(ask, "The URL", DEFAULT_URL)?,
        (None, SinkKind::Stdout) => String::new(),
    };
    let topics = if command.topic.is_empty() { vec!["*".to_owned()] } else { command.topic.clone() };
    Ok(InitAnswers { app, outbox, is_postgres: url.is_some(), sink, to, topics })
}

/// Asks on a terminal; elsewhere the default holds.
fn question(ask: bool, text: &str, default: &str) -> Result<String, CommandError> {
    if !ask {
        return Ok(default.to_owned());
    }
    let fault = |error: std::io::Error| {
        CommandError::unexpected(format!("the terminal cannot be used: {error}"), "give the settings as flags")
    };
    let mut stderr = std::io::stderr();
    write!(stderr, "{text} [{default}]: ").and_then(|()| stderr.flush()).map_err(fault)?;
    let mut answer = String::new();
    std::io::stdin().lock().read_line(&mut answer).map_err(fault)?;
    let answer = answer.trim();
    Ok(if answer.is_empty() { default.to_owned() } else { answer.to_owned() })
}

/// Text as TOML writes it.
fn quoted(text: &str) -> String {
    toml::Value::String(text.to_owned()).to_string()
}

/// A name between the dots of a TOML table: bare where TOML allows it, else quoted.
fn table_name(name: &str) -> String {
    let bare = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte));
    if bare { name.to_owned() } else { quoted(name) }
}

fn configuration(answers: &InitAnswers) -> String {
    let InitAnswers { app, outbox: (key, place), is_postgres, sink, to, topics } = answers;
    let app = table_name(app);
    let topics: Vec<String> = topics.iter().map(|topic| quoted(topic)).collect();
    let (name, kind, connection) = match sink {
        SinkKind::Handler => ("handler", "handler", format!("{} = {}", handler::language_key(to), quoted(to))),
        SinkKind::File => ("audit", "file", format!("path = {}", quoted(to))),
        SinkKind::Http if to == DEFAULT_URL => {
            ("webhook", "http", format!("url = {}\nallow_private_addresses = true", quoted(to)))
        }
        SinkKind::Http => ("webhook", "http", format!("url = {}", quoted(to))),
        SinkKind::Stdout => ("console", "stdout", String::new()),
    };
    let about = if *is_postgres {
        "The application's own database. \"${DATABASE_URL}\" would keep the password out of this file."
    } else if *key == "database" {
        "The application's own database, relative to this file."
    } else {
        "A directory with one outbox file per table, relative to this file."
    };
    let connection = if connection.is_empty() {
        String::new()
    } else {
        format!("\n[app.{app}.sink.{name}.connection]\n{connection}\n")
    };

    let topics = format!("topics = [{}]", topics.join(", "));
    let [admin, listen, retain, batch_size, topics, ordering] = align_comments([
        ("# [admin]", "dashboard, API, /metrics, /live and /ready"),
        ("# listen = \"127.0.0.1:8765\"", "another address needs token = \"${LITEPOST_ADMIN_TOKEN}\""),
        ("retain = \"7d\"", "keeps delivered events, so that you can see or deliver them again"),
        ("# batch_size = 500", "maximum events per batch"),
        (&topics, "names, or patterns with *"),
        ("ordering = \"keyed\"", "only events with the same key wait for each other"),
    ]);
    format!(
        "# litepost: outboxes and their destinations. Run `litepost check` to validate this file.\n\
         # Every key is in docs/reference/configuration.md.\n\
         # ${{NAME}} in a string is replaced by that environment variable.\n\
         \n\
         {admin}\n\
         {listen}\n\
         \n\
         [app.{app}]\n\
         # {about}\n\
         {key} = {place}\n\
         \n\
         {retain}\n\
         {batch_size}\n\
         \n\
         [app.{app}.sink.{name}]\n\
         type = \"{kind}\"\n\
         {topics}\n\
         {ordering}\n\
         {connection}",
        place = quoted(place),
    )
}

/// Joins each setting and its comment into a line. All comments start in the same column.
fn align_comments<const COUNT: usize>(lines: [(&str, &str); COUNT]) -> [String; COUNT] {
    let width = lines.iter().map(|(setting, _)| setting.chars().count()).max().unwrap_or_default();
    lines.map(|(setting, comment)| format!("{setting:width$}  # {comment}"))
}

/// As systemd reads a word: `%` begins a specifier, and white space ends it outside of quotes.
fn systemd_word(path: &Path) -> String {
    let text = path.display().to_string().replace('%', "%%");
    if text.chars().all(|c| c.is_alphanumeric() || "/._-+@%".contains(c)) {
        return text;
    }
    format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"").replace('$', "$$"))
}

/// The folders that the relay writes to: a path with `..` in it is none for systemd.
fn writable(folder: &Path, answers: &InitAnswers) -> Vec<PathBuf> {
    let written = paths::written_files(answers);
    paths::outermost_directories(
        std::iter::once(paths::normalize(folder))
            .chain(written.iter().map(|file| paths::containing_directory(folder, file))),
    )
}

fn unit(folder: &Path, answers: &InitAnswers) -> Result<String, CommandError> {
    let folder = workdir::absolute(folder).map_err(|error| cannot_write(folder, &error))?;
    // systemd's PATH has none of the directories into which pip, npm and cargo install.
    let program = workdir::program_path().map_or_else(|| "/usr/bin/env litepost".into(), |path| systemd_word(&path));
    let config = systemd_word(&folder.join("litepost.toml"));
    let writable: Vec<String> = writable(&folder, answers).iter().map(|folder| systemd_word(folder)).collect();
    // Here the whole line is the path.
    let folder = folder.display().to_string().replace('%', "%%");
    Ok(format!(
        "[Unit]\n\
         Description=litepost relay\n\
         Documentation=man:litepost(1)\n\
         After=network-online.target\n\
         Wants=network-online.target\n\
         \n\
         [Service]\n\
         # Reports READY once delivery starts, and sends heartbeats while no lane is stuck.\n\
         Type=notify\n\
         WatchdogSec=120\n\
         ExecStart={program} run --config {config}\n\
         ExecReload={program} reload --config {config} --pid $MAINPID\n\
         WorkingDirectory={folder}\n\
         # The account that owns the database: SQLite's -wal and -shm files must stay writable for the application.\n\
         User=litepost\n\
         Restart=on-failure\n\
         RestartSec=5\n\
         # On SIGTERM the relay finishes in-flight deliveries. Allow the longest `timeout` plus 30 seconds.\n\
         TimeoutStopSec=60\n\
         KillMode=mixed\n\
         \n\
         NoNewPrivileges=yes\n\
         CapabilityBoundingSet=\n\
         ProtectSystem=strict\n\
         # The directories of the database and of every file destination.\n\
         ReadWritePaths={writable}\n\
         ProtectHome=read-only\n\
         PrivateTmp=yes\n\
         PrivateDevices=yes\n\
         ProtectKernelTunables=yes\n\
         ProtectKernelModules=yes\n\
         ProtectKernelLogs=yes\n\
         ProtectControlGroups=yes\n\
         ProtectClock=yes\n\
         ProtectHostname=yes\n\
         RestrictAddressFamilies=AF_INET AF_INET6 AF_UNIX\n\
         RestrictNamespaces=yes\n\
         RestrictRealtime=yes\n\
         RestrictSUIDSGID=yes\n\
         LockPersonality=yes\n\
         MemoryDenyWriteExecute={deny_execute}\n\
         SystemCallArchitectures=native\n\
         SystemCallFilter=@system-service\n\
         UMask=0077\n\
         \n\
         [Install]\n\
         WantedBy=multi-user.target\n",
        writable = writable.join(" "),
        // Node.js and Python's foreign function calls generate machine code.
        deny_execute = if answers.sink == SinkKind::Handler { "no" } else { "yes" },
    ))
}
