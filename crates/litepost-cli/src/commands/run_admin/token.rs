//! The admin listener's token: the configured one, or else one that the relay generates and keeps.
//!
//! Invariant: a generated token is written only to a file that no other user can read, and to a terminal.

use std::io::{self, IsTerminal as _, Write as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use litepost_relay::config::{AdminAuth, Config};
use litepost_web::AccessToken;
use rand::distr::{Alphanumeric, SampleString as _};

use crate::failure::CommandError;
use crate::platform;

const FILE_NAME: &str = "admin-token";
/// Over 256 bits.
const TOKEN_CHARACTERS: usize = 44;

/// The token from `--admin-token-file`, the environment or the configuration, in that order.
pub(super) fn configured(file: Option<&Path>, config: &Config) -> Result<Option<AccessToken>, CommandError> {
    let text = if let Some(path) = file {
        Some(crate::secret_file::read(path).map_err(|error| {
            CommandError::user(format!("{}: {error}", path.display()), "name a file that holds the token")
        })?)
    } else {
        let given = std::env::var("LITEPOST_ADMIN_TOKEN").ok().filter(|text| !text.is_empty());
        given.or_else(|| config.admin.token.as_ref().map(|token| token.expose().to_owned()))
    };
    text.as_deref().map(parse).transpose()
}

fn parse(text: &str) -> Result<AccessToken, CommandError> {
    AccessToken::new(text).map_err(|why| CommandError::user(why, "generate one with `openssl rand -hex 32`"))
}

/// `LITEPOST_ADMIN_AUTH`, or else `admin.auth`.
pub(super) fn auth(config: &Config) -> Result<AdminAuth, CommandError> {
    match std::env::var_os("LITEPOST_ADMIN_AUTH").unwrap_or_default().to_str() {
        Some("") => Ok(config.admin.auth),
        Some("token") => Ok(AdminAuth::Token),
        Some("none") => Ok(AdminAuth::None),
        _ => {
            Err(CommandError::user("LITEPOST_ADMIN_AUTH has an unknown value", "set it to token or none, or remove it"))
        }
    }
}

pub(super) struct GeneratedToken {
    secret: String,
    /// `None` if no state directory can be written.
    file: Option<PathBuf>,
}

impl GeneratedToken {
    /// Reads the token of an earlier start, or generates one.
    pub(super) fn load() -> Self {
        let load_from = |directory: PathBuf| {
            let path = directory.join(FILE_NAME);
            Some(Self { secret: read_or_create(&directory, &path).ok()?, file: Some(path) })
        };
        state_directories().find_map(load_from).unwrap_or_else(|| Self { secret: random_secret(), file: None })
    }

    pub(super) fn to_access_token(&self) -> Result<AccessToken, CommandError> {
        parse(&self.secret).map(|token| token.generated(self.file.clone()))
    }

    /// Logs where the token is, and prints the link that signs a browser in if there is a terminal.
    pub(super) fn announce(&self, address: SocketAddr) {
        if let Some(path) = &self.file {
            tracing::info!("the dashboard's token is in {}", path.display());
        } else {
            tracing::warn!(
                "the dashboard's token cannot be stored, because no state directory can be written; \
                 set LITEPOST_ADMIN_TOKEN, or STATE_DIRECTORY"
            );
        }

        let line = format!("Open the dashboard: http://{address}/?token={}\n", self.secret);
        if io::stderr().is_terminal() {
            let _ = io::stderr().write_all(line.as_bytes());
        } else if io::stdout().is_terminal() {
            let _ = io::stdout().write_all(line.as_bytes());
        }
    }
}

fn random_secret() -> String {
    Alphanumeric.sample_string(&mut rand::rng(), TOKEN_CHARACTERS)
}

/// The service's state directory, and then the user's. A relative path would lead into the project's folder.
fn state_directories() -> impl Iterator<Item = PathBuf> {
    let variable = |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    // systemd separates several directories with colons.
    let of_service = variable("STATE_DIRECTORY").and_then(|list| std::env::split_paths(&list).next());
    let of_user = variable(if cfg!(windows) { "LOCALAPPDATA" } else { "XDG_STATE_HOME" })
        .or_else(|| Some(std::env::home_dir().filter(|home| home.is_absolute())?.join(".local/state")));
    of_service.into_iter().chain(of_user.map(|directory| directory.join("litepost")))
}

/// Replaces a file that holds no token, or that others could read.
fn read_or_create(directory: &Path, path: &Path) -> io::Result<String> {
    if let Some(secret) = read_private(path) {
        return Ok(secret);
    }

    std::fs::create_dir_all(directory)?;
    // A temporary file has mode 0600.
    let mut file = tempfile::NamedTempFile::new_in(directory)?;
    writeln!(file, "{}", random_secret())?;
    file.as_file().sync_all()?;

    // Relays that start together all take the first one's token.
    if let Err(conflict) = file.persist_noclobber(path)
        && read_private(path).is_none()
    {
        conflict.file.persist(path)?;
        tracing::warn!("replaced {}, because it held no valid token, or others could read it", path.display());
    }
    read_private(path).ok_or_else(|| io::ErrorKind::PermissionDenied.into())
}

fn read_private(path: &Path) -> Option<String> {
    let text = std::fs::read_to_string(path).ok().filter(|_| platform::is_private(path))?;
    // The token must fit into a link and a cookie as it is.
    let secret = text.trim();
    let is_valid = AccessToken::new(secret).is_ok() && secret.bytes().all(|byte| byte.is_ascii_alphanumeric());
    is_valid.then(|| secret.to_owned())
}
