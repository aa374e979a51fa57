//! Finds a container that mounts the database without its directory, in the mount tables that Linux shows of each process.
//!
//! A relay on the host sees every container's table. One in a container usually sees only its own.

use std::collections::HashSet;
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use procfs_core::process::MountInfo;

use crate::clock;
use crate::location::beside;

/// How long the tables are reused, by all databases of this process.
pub(super) const MOUNT_REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// The lines of `/proc/PID/mountinfo`. Their paths keep their escapes, and a `root` is the mounted path within its file system.
type MountTable = Vec<MountInfo>;

/// Whether a process can write to the database through a mount that has another -shm beside it.
pub(super) fn is_mounted_elsewhere(database: &Path) -> bool {
    static TABLES: Mutex<Option<(Instant, Vec<MountTable>)>> = Mutex::new(None);
    let Some(path) = escaped_real_path(database) else { return false };

    let mut cached = TABLES.lock();
    let now = clock::mono();
    cached.take_if(|(read_at, _)| now >= *read_at + MOUNT_REFRESH_INTERVAL);
    let (_, tables) = cached.get_or_insert_with(|| (now, read_mount_tables()));

    // The first table is this process's own. A mount's `root` is the path on the device that it makes visible.
    let Some((device, path_on_device)) = tables.first().and_then(|own_table| resolve_in_table(own_table, &path)) else {
        return false;
    };
    let mounts_database = |mount: &&MountInfo| {
        mount.mount_options.contains_key("rw") && mount.majmin == device && Path::new(&mount.root) == path_on_device
    };
    let own_shm = Some((device, beside(&path_on_device, "-shm")));
    tables.iter().any(|table| {
        let has_other_shm = |mount: &MountInfo| resolve_in_table(table, &beside(&mount.mount_point, "-shm")) != own_shm;
        table.iter().filter(mounts_database).any(has_other_shm)
    })
}

/// Whether this process or the process `pid` mounts the database alone, by their tables as they are now. `None` if that is unknown.
pub(super) fn is_mounted_here_or_by(pid: i32, database: &Path) -> Option<bool> {
    // The `/proc` of another PID namespace has another process under this number.
    if std::fs::read_link("/proc/self").ok()?.to_str()?.parse() != Ok(std::process::id()) {
        return None;
    }

    let read_table = |process: &str| {
        let text = std::fs::read(format!("/proc/{process}/mountinfo")).ok().filter(|text| !text.is_empty())?;
        String::from_utf8_lossy(&text).lines().map(MountInfo::from_line).collect::<Result<MountTable, _>>().ok()
    };
    let other_table = read_table(&pid.to_string())?;
    let own_table = read_table("self")?;

    let (device, path_on_device) = resolve_in_table(&own_table, &escaped_real_path(database)?)?;
    Some(
        own_table
            .iter()
            .chain(&other_table)
            .any(|mount| mount.majmin == device && Path::new(&mount.root) == path_on_device),
    )
}

/// The real path, as a mount table writes it.
fn escaped_real_path(path: &Path) -> Option<PathBuf> {
    let escape_as_octal = |text: String, c: char| text.replace(c, &format!("\\{:03o}", u32::from(c)));
    let real_path = path.canonicalize().ok()?.to_string_lossy().into_owned();
    Some(['\\', ' ', '\t', '\n'].into_iter().fold(real_path, escape_as_octal).into())
}

/// The file system that has `path`, and the path within it.
fn resolve_in_table<'t>(table: &'t [MountInfo], path: &Path) -> Option<(&'t str, PathBuf)> {
    let enclosing_mounts = table.iter().filter_map(|mount| Some((mount, path.strip_prefix(&mount.mount_point).ok()?)));
    let (mount, relative_path) = enclosing_mounts.max_by_key(|(mount, _)| mount.mount_point.as_os_str().len())?;
    Some((&mount.majmin, Path::new(&mount.root).iter().chain(relative_path).collect()))
}

/// The table of each mount namespace, beginning with that of this process.
fn read_mount_tables() -> Vec<MountTable> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let processes = entries.filter(|entry| entry.file_name().to_string_lossy().parse::<u32>().is_ok());

    let mut seen_first_lines = HashSet::new();
    let read_table = |process: PathBuf| {
        // The first line has a unique id, and a small buffer saves generating the rest of a known table.
        let file = BufReader::with_capacity(256, File::open(process.join("mountinfo")).ok()?);
        let mut lines = file.split(b'\n').map_while(Result::ok).peekable();
        let is_new = seen_first_lines.insert(lines.peek()?.clone());
        is_new.then(|| lines.filter_map(|line| MountInfo::from_line(&String::from_utf8_lossy(&line)).ok()).collect())
    };

    ["/proc/self".into()].into_iter().chain(processes.map(|entry| entry.path())).filter_map(read_table).collect()
}
