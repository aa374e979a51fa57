//! The Compose file of `litepost init --compose`.
//!
//! Invariants: each path of the configuration names the same file in the container as on the host, or a warning says that it may not.
//! Only directories are mounted, because a database needs its -wal and -shm beside it. No existing file's permissions change.

use std::path::{Component, Path, PathBuf};

use litepost::location::{PathPattern, real};

use super::{InitAnswers, cannot_write, paths};
use crate::failure::CommandError;
use crate::output::BufferedStdout;
use crate::platform::{self, FileOwner};

pub(super) const FILE: &str = "compose.yaml";
/// The image's working directory.
const DATA: &str = "/data";
const READ: u32 = 0o4;
const WRITE_AND_SEARCH: u32 = 0o3;

/// Writes the file into `folder`, beside the configuration, and prints what would keep the container from delivering.
pub(super) fn write(folder: &Path, answers: &InitAnswers, out: &mut BufferedStdout) -> Result<(), CommandError> {
    let (path, folder) = (folder.join(FILE), real(folder));
    let config = folder.join("litepost.toml");
    let application = database_owner(&folder, answers);
    let user = application.or_else(|| platform::owner(&config));
    let (files, unknown): (Vec<_>, Vec<_>) =
        paths::written_files(answers).into_iter().partition(|file| is_mountable(&folder, file));
    let text = render(&answers.app, user, &ContainerMounts::new(&folder, &files));
    std::fs::write(&path, text).map_err(|error| cannot_write(&path, &error))?;
    out.line(format_args!("wrote {}", path.display()))?;

    for file in unknown {
        out.line(format_args!(
            "warning: {FILE} has no volume for {}; check where that leads in the container",
            file.display()
        ))?;
    }
    let mut needed = vec![(config, READ, "read")];
    for directory in files.iter().map(|file| real_directory(&folder, file)) {
        // Docker would create a missing one for root, and a file sink creates none.
        if !directory.exists() {
            match platform::create_directory_for(&directory, application) {
                Ok(()) => out.line(format_args!("created {}", directory.display()))?,
                Err(error) => out.line(format_args!("warning: cannot create {}: {error}", directory.display()))?,
            }
        }
        needed.push((directory, WRITE_AND_SEARCH, "write"));
    }
    needed.dedup();
    for (path, bits, verb) in needed {
        if let Some(FileOwner { user, group }) = user.filter(|user| lacks_permission(*user, &path, bits)) {
            out.line(format_args!(
                "warning: the container runs as {user}:{group}, who cannot {verb} {}; `user` in {FILE} must be \
                 the application's user, and have that access",
                path.display()
            ))?;
        }
    }
    Ok(())
}

fn database_owner(folder: &Path, answers: &InitAnswers) -> Option<FileOwner> {
    let outbox = paths::outbox_files(answers)?;
    let files = PathPattern::new(folder, &outbox).map_or_else(|| vec![folder.join(&outbox)], |pattern| pattern.files());
    platform::owner(files.first()?)
}

/// The container has no capabilities, so the permission bits apply to root too.
fn lacks_permission(user: FileOwner, path: &Path, bits: u32) -> bool {
    let mode = path.metadata().ok().as_ref().and_then(platform::mode_and_owner);
    platform::owner(path).zip(mode).is_some_and(|(owner, (mode, _))| {
        let shift = match owner {
            _ if owner.user == user.user => 6,
            _ if owner.group == user.group => 3,
            _ => 0,
        };
        (mode >> shift) & bits != bits
    })
}

/// False for a path that depends on a variable, and for a directory that a container cannot have.
fn is_mountable(folder: &Path, file: &Path) -> bool {
    let directory = paths::directory(folder, file);
    let is_foreign = !directory.starts_with("/") || directory == Path::new("/") || directory == Path::new("/dev");
    !file.to_string_lossy().contains("${") && (stays_inside(folder, file) || !is_foreign)
}

/// Whether `file` is reached without leaving `folder`, so that it works wherever that is mounted.
fn stays_inside(folder: &Path, file: &Path) -> bool {
    file.components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir))
        && real(&folder.join(file)) == folder.join(file)
}

/// The directory of `file` after all symbolic links.
fn real_directory(folder: &Path, file: &Path) -> PathBuf {
    paths::directory(folder, &real(&folder.join(file)))
}

/// Where the container sees the host's directories.
struct ContainerMounts {
    /// The path of the configuration's folder.
    working_dir: PathBuf,
    /// These have the same path as on the host.
    others: Vec<PathBuf>,
}

impl ContainerMounts {
    fn new(folder: &Path, files: &[PathBuf]) -> Self {
        let outside: Vec<&PathBuf> = files.iter().filter(|file| !stays_inside(folder, file)).collect();
        let others: Vec<PathBuf> =
            outside.iter().flat_map(|file| [paths::directory(folder, file), real_directory(folder, file)]).collect();
        // From /data, `../shop.db` would lead to the root, and `../lib/shop.db` into the image's own files.
        let fits_data =
            outside.iter().all(|file| file.is_absolute()) && !others.iter().any(|other| other.starts_with(DATA));
        let working_dir = if fits_data { PathBuf::from(DATA) } else { folder.to_owned() };
        let others = paths::outermost(std::iter::once(working_dir.clone()).chain(others)).split_off(1);
        Self { working_dir, others }
    }
}

/// A YAML scalar in which Compose replaces no variable.
fn scalar(text: &str) -> String {
    if text.chars().all(|c| c.is_alphanumeric() || "/._-:".contains(c)) && !text.ends_with(':') {
        text.to_owned()
    } else {
        quoted(text)
    }
}

fn quoted(text: &str) -> String {
    serde_json::Value::from(text.replace('$', "$$")).to_string()
}

fn volume(source: &Path, target: &Path) -> String {
    let (source, target) = (source.to_string_lossy(), target.to_string_lossy());
    if target.contains(':') {
        format!("      - {{ type: bind, source: {}, target: {} }}\n", quoted(&source), quoted(&target))
    } else {
        format!("      - {}\n", scalar(&format!("{source}:{target}")))
    }
}

fn render(app: &str, user: Option<FileOwner>, ContainerMounts { working_dir, others }: &ContainerMounts) -> String {
    let user = user.map(|FileOwner { user, group }| {
        format!("    user: \"{user}:{group}\"  # must read litepost.toml, and write the database\n")
    });
    let mut volumes = volume(Path::new("."), working_dir);
    volumes.extend(others.iter().map(|directory| volume(directory, directory)));
    format!(
        "# The relay beside the application {app}. Both must see the same files through the same kernel: a volume on this\n\
         # host, never a network file system.\n\
         services:\n\
         \x20 litepost:\n\
         \x20   # In litepost's source directory: docker build -f contrib/Dockerfile -t litepost .\n\
         \x20   image: litepost\n\
         {user}\
         \x20   command: [\"run\", \"--config\", {config}]\n\
         \x20   working_dir: {working_dir}\n\
         \x20   volumes:\n\
         {volumes}\
         \x20   restart: unless-stopped\n\
         \x20   stop_grace_period: 60s  # the longest `timeout` plus 30 seconds\n\
         \x20   read_only: true\n\
         \x20   cap_drop: [ALL]\n\
         \x20   security_opt: [\"no-new-privileges:true\"]\n",
        user = user.unwrap_or_default(),
        config = quoted(&format!("{}/litepost.toml", working_dir.display())),
        working_dir = scalar(&working_dir.to_string_lossy()),
    )
}
