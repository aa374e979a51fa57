//! Finds a container that mounts the database without its directory, in the mount tables that Linux shows of each process.
//!
//! A relay on the host sees every container's table. One in a container usually sees only its own.

use std::collections::HashSet;
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::clock;
use crate::location::beside;

/// How long the tables are reused, by all databases of this process.
pub(super) const READ_EVERY: Duration = Duration::from_secs(10);

/// A line of `/proc/PID/mountinfo`. The paths keep their escapes.
struct MountEntry {
    device: String,
    /// The mounted file or directory, within its file system.
    root: PathBuf,
    point: PathBuf,
    is_writable: bool,
}

type MountTable = Vec<MountEntry>;

/// Whether a process can write to the database through a mount that has another -shm beside it.
pub(super) fn is_mounted_elsewhere(database: &Path) -> bool {
    static TABLES: Mutex<Option<(Instant, Vec<MountTable>)>> = Mutex::new(None);
    let Some(path) = escaped(database) else { return false };
    let (mut cached, now) = (TABLES.lock().unwrap_or_else(PoisonError::into_inner), clock::mono());
    cached.take_if(|(read_at, _)| now >= *read_at + READ_EVERY);
    let (_, tables) = cached.get_or_insert_with(|| (now, read_tables()));
    let Some((device, file)) = tables.first().and_then(|own| resolve(own, &path)) else { return false };
    let is_it = |mount: &&MountEntry| mount.is_writable && mount.device == device && mount.root == file;
    let shm = Some((device, beside(&file, "-shm")));
    tables
        .iter()
        .any(|table| table.iter().filter(is_it).any(|mount| resolve(table, &beside(&mount.point, "-shm")) != shm))
}

/// Whether this process or the process `pid` mounts the database alone, by their tables as they are now. `None` if that is unknown.
pub(super) fn is_mounted_here_or_by(pid: i32, database: &Path) -> Option<bool> {
    // The `/proc` of another PID namespace has another process under this number.
    if std::fs::read_link("/proc/self").ok()?.to_str()?.parse() != Ok(std::process::id()) {
        return None;
    }
    let read = |process: &str| {
        let text = std::fs::read(format!("/proc/{process}/mountinfo")).ok().filter(|text| !text.is_empty())?;
        String::from_utf8_lossy(&text).lines().map(parse).collect::<Option<MountTable>>()
    };
    let (other, own) = (read(&pid.to_string())?, read("self")?);
    let (device, file) = resolve(&own, &escaped(database)?)?;
    Some(own.iter().chain(&other).any(|mount| mount.device == device && mount.root == file))
}

/// The real path, as a mount table writes it.
fn escaped(path: &Path) -> Option<PathBuf> {
    let escape = |text: String, c: char| text.replace(c, &format!("\\{:03o}", u32::from(c)));
    let real = path.canonicalize().ok()?.to_string_lossy().into_owned();
    Some(['\\', ' ', '\t', '\n'].into_iter().fold(real, escape).into())
}

/// The file system that has `path`, and the path within it.
fn resolve<'t>(table: &'t [MountEntry], path: &Path) -> Option<(&'t str, PathBuf)> {
    let above = table.iter().filter_map(|mount| Some((mount, path.strip_prefix(&mount.point).ok()?)));
    let (mount, rest) = above.max_by_key(|(mount, _)| mount.point.as_os_str().len())?;
    Some((&mount.device, mount.root.iter().chain(rest).collect()))
}

/// The table of each mount namespace, beginning with that of this process.
fn read_tables() -> Vec<MountTable> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let processes = entries.filter(|entry| entry.file_name().to_string_lossy().parse::<u32>().is_ok());
    let mut seen = HashSet::new();
    let read = |process: PathBuf| {
        // The first line has a unique id, and a small buffer saves generating the rest of a known table.
        let file = BufReader::with_capacity(256, File::open(process.join("mountinfo")).ok()?);
        let mut lines = file.split(b'\n').map_while(Result::ok).peekable();
        let is_new = seen.insert(lines.peek()?.clone());
        is_new.then(|| lines.filter_map(|line| parse(&String::from_utf8_lossy(&line))).collect())
    };
    ["/proc/self".into()].into_iter().chain(processes.map(|entry| entry.path())).filter_map(read).collect()
}

/// For example `721 603 8:1 /srv/shop/shop.db /data/shop.db rw,relatime - ext4 /dev/sda1 rw`.
fn parse(line: &str) -> Option<MountEntry> {
    let [_, _, device, root, point, options, ..] = line.split(' ').collect::<Vec<_>>()[..] else { return None };
    Some(MountEntry {
        device: device.into(),
        root: root.into(),
        point: point.into(),
        is_writable: options.starts_with("rw"),
    })
}
