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

pub(super) const FILE_NAME: &str = "compose.yaml";
/// The image's working directory.
const IMAGE_DATA_DIRECTORY: &str = "/data";
const READ_PERMISSION: u32 = 0o4;
const WRITE_AND_SEARCH_PERMISSION: u32 = 0o3;

/// Writes the file into `folder`, beside the configuration, and prints what would keep the container from delivering.
pub(super) fn write_compose_file(
    folder: &Path,
    answers: &InitAnswers,
    out: &mut BufferedStdout,
) -> Result<(), CommandError> {
    let compose_path = folder.join(FILE_NAME);
    let folder = real(folder);
    let config_path = folder.join("litepost.toml");
    let application_user = database_owner(&folder, answers);
    let container_user = application_user.or_else(|| platform::file_owner(&config_path));

    let (mountable_files, unmountable_files): (Vec<_>, Vec<_>) =
        paths::written_files(answers).into_iter().partition(|file| is_mountable(&folder, file));
    let text = render_compose_file(&answers.app, container_user, &ContainerMounts::new(&folder, &mountable_files));
    std::fs::write(&compose_path, text).map_err(|error| cannot_write(&compose_path, &error))?;
    out.line(format_args!("wrote {}", compose_path.display()))?;

    for file in unmountable_files {
        out.line(format_args!(
            "warning: {FILE_NAME} has no volume for {}; check where that leads in the container",
            file.display()
        ))?;
    }

    let mut required_access = vec![(config_path, READ_PERMISSION, "read")];
    for directory in mountable_files.iter().map(|file| real_directory(&folder, file)) {
        // Docker would create a missing directory with root as its owner, and a file sink creates none.
        if !directory.exists() {
            match platform::create_directory_for(&directory, application_user) {
                Ok(()) => out.line(format_args!("created {}", directory.display()))?,
                Err(error) => out.line(format_args!("warning: cannot create {}: {error}", directory.display()))?,
            }
        }
        required_access.push((directory, WRITE_AND_SEARCH_PERMISSION, "write"));
    }
    required_access.dedup();

    for (path, permission_bits, verb) in required_access {
        let denied_user = container_user.filter(|user| lacks_permission(*user, &path, permission_bits));
        if let Some(FileOwner { user, group }) = denied_user {
            out.line(format_args!(
                "warning: the container runs as {user}:{group}, who cannot {verb} {}; `user` in {FILE_NAME} must be \
                 the application's user, and have that access",
                path.display()
            ))?;
        }
    }
    Ok(())
}

/// The owner of the outbox's file, or of the first match of its pattern. `None` if there is no such file.
fn database_owner(folder: &Path, answers: &InitAnswers) -> Option<FileOwner> {
    let path_or_pattern = paths::outbox_files(answers)?;
    let files = PathPattern::new(folder, &path_or_pattern)
        .map_or_else(|| vec![folder.join(&path_or_pattern)], |pattern| pattern.files());
    platform::file_owner(files.first()?)
}

/// Whether the mode of `path` denies the user any of `permission_bits` (`rwx`). The container has no capabilities, so
/// the mode applies to root too.
fn lacks_permission(container_user: FileOwner, path: &Path, permission_bits: u32) -> bool {
    let mode = path.metadata().ok().as_ref().and_then(platform::mode_and_owner);
    platform::file_owner(path).zip(mode).is_some_and(|(owner, (mode, _))| {
        // The mode has three bits each for the owner, the group and all others.
        let shift = match owner {
            _ if owner.user == container_user.user => 6,
            _ if owner.group == container_user.group => 3,
            _ => 0,
        };
        (mode >> shift) & permission_bits != permission_bits
    })
}

/// False for a path that depends on a variable, and for a directory that a container cannot have.
fn is_mountable(folder: &Path, file: &Path) -> bool {
    let directory = paths::containing_directory(folder, file);
    let is_unusable_directory =
        !directory.starts_with("/") || directory == Path::new("/") || directory == Path::new("/dev");
    let has_variable = file.to_string_lossy().contains("${");
    !has_variable && (stays_inside(folder, file) || !is_unusable_directory)
}

/// Whether `file` is reached without leaving `folder`, so that it works wherever that is mounted.
fn stays_inside(folder: &Path, file: &Path) -> bool {
    file.components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir))
        && real(&folder.join(file)) == folder.join(file)
}

/// The directory of `file` after all symbolic links.
fn real_directory(folder: &Path, file: &Path) -> PathBuf {
    paths::containing_directory(folder, &real(&folder.join(file)))
}

/// Where the container sees the host's directories.
struct ContainerMounts {
    /// The path of the configuration's folder.
    working_dir: PathBuf,
    /// These have the same path as on the host.
    other_directories: Vec<PathBuf>,
}

impl ContainerMounts {
    /// Chooses the mounts under which each of `files` has the same meaning in the container as in `folder`.
    fn new(folder: &Path, files: &[PathBuf]) -> Self {
        let outside_files: Vec<&PathBuf> = files.iter().filter(|file| !stays_inside(folder, file)).collect();
        let other_directories: Vec<PathBuf> = outside_files
            .iter()
            .flat_map(|file| [paths::containing_directory(folder, file), real_directory(folder, file)])
            .collect();

        // From /data, `../shop.db` would lead to the root, and `../lib/shop.db` into the image's own files.
        let can_use_data_directory = outside_files.iter().all(|file| file.is_absolute())
            && !other_directories.iter().any(|directory| directory.starts_with(IMAGE_DATA_DIRECTORY));
        let working_dir = if can_use_data_directory { PathBuf::from(IMAGE_DATA_DIRECTORY) } else { folder.to_owned() };

        // The working directory comes first, so that the directories inside it are dropped. It is then removed itself.
        let all_directories = std::iter::once(working_dir.clone()).chain(other_directories);
        let other_directories = paths::outermost_directories(all_directories).split_off(1);
        Self { working_dir, other_directories }
    }
}

/// A YAML scalar in which Compose replaces no variable.
fn yaml_scalar(text: &str) -> String {
    let is_plain = text.chars().all(|character| character.is_alphanumeric() || "/._-:".contains(character));
    if is_plain && !text.ends_with(':') { text.to_owned() } else { quoted_yaml_scalar(text) }
}

/// Quotes `text` as a JSON string, which is valid YAML. `$$` is Compose's escape for `$`.
fn quoted_yaml_scalar(text: &str) -> String {
    serde_json::Value::from(text.replace('$', "$$")).to_string()
}

/// One line of `volumes`. The short syntax `source:target` cannot express a path with a colon.
fn render_volume(source: &Path, target: &Path) -> String {
    let source = source.to_string_lossy();
    let target = target.to_string_lossy();
    if target.contains(':') {
        format!(
            "      - {{ type: bind, source: {}, target: {} }}\n",
            quoted_yaml_scalar(&source),
            quoted_yaml_scalar(&target)
        )
    } else {
        format!("      - {}\n", yaml_scalar(&format!("{source}:{target}")))
    }
}

fn render_compose_file(
    app: &str,
    user: Option<FileOwner>,
    ContainerMounts { working_dir, other_directories }: &ContainerMounts,
) -> String {
    let user_line = user.map(|FileOwner { user, group }| {
        format!("    user: \"{user}:{group}\"  # must read litepost.toml, and write the database\n")
    });
    let mut volumes = render_volume(Path::new("."), working_dir);
    volumes.extend(other_directories.iter().map(|directory| render_volume(directory, directory)));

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
        user = user_line.unwrap_or_default(),
        config = quoted_yaml_scalar(&format!("{}/litepost.toml", working_dir.display())),
        working_dir = yaml_scalar(&working_dir.to_string_lossy()),
    )
}
