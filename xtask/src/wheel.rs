//! `cargo xtask wheel`: builds the pip package, installs it in an environment that has nothing else, and uses it.
//!
//! Called by people before a release. Invariant: what is tested is what was installed from the wheel, in an empty folder, with
//! nothing of the repository in reach; the wheel links no native module into the interpreter.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

use crate::quickstart::{self, Folder};
use crate::shell::{command, read, root, run, target};
use crate::{Finding, blocks, notices, pythons, setup};

const DISTRIBUTION: &str = concat!("litepost-", env!("CARGO_PKG_VERSION"));

/// Options of `cargo xtask wheel`.
#[derive(clap::Args)]
pub struct Args {
    /// The debug build of the tests: the program is large and slow
    #[arg(long)]
    debug: bool,
}

/// The journey of a newcomer: an event in a transaction, a statement through sqloutbox's names, both delivered.
const SCRIPT: &str = r#"
import sqlite3, subprocess, sys
from pathlib import Path
import litepost, litepost.compat as sqloutbox
from importlib import metadata

assert [need[:5] for need in metadata.requires("litepost")] == ["tomli"], metadata.requires("litepost")
litepost.migrate("shop.db")
shop = sqlite3.connect("shop.db")
with shop:
    shop.execute("CREATE TABLE orders (id)")
    shop.execute("INSERT INTO orders VALUES (501)")
    litepost.enqueue(shop, "orders", {"id": 501}, key=501, type="OrderCreated")
shop.close()

class Orders(sqloutbox.SQLMiddleware):
    def __init__(self):
        self._config = sqloutbox.OutboxConfig(db_dir=Path("data"))

for n in range(100):
    Orders()._push("orders", "INSERT INTO orders (id) VALUES (?)", [n])

Path("mywriter.py").write_text('''
import sqlite3
class Sqlite:
    def __init__(self, path):
        self.db = sqlite3.connect(path, isolation_level=None)
        self.db.execute("CREATE TABLE IF NOT EXISTS orders (id)")
    async def write_batch(self, stmts):
        return [{"ok": True, "rows_affected": self.db.execute(sql, args).rowcount} for sql, args in stmts]
''')
Path("litepost.toml").write_text('''
[app.shop]
database = "shop.db"
[app.shop.sink.audit]
type = "file"
connection = { path = "events.jsonl" }
[app.old]
db_dir = "data"
[app.old.db.primary]
writer_class = "mywriter:Sqlite"
tables = ["orders"]
connection = { path = "target.db" }
''')
program = Path(sys.executable).with_name("litepost")
subprocess.run([program, "--version"], check=True)
# As services start sqloutbox.
subprocess.run([sys.executable, "-m", "litepost", "runservice", "--help"], check=True, stdout=subprocess.DEVNULL)
subprocess.run([program, "run", "--until-idle"], check=True)
assert '"OrderCreated"' in Path("events.jsonl").read_text()
found = sqlite3.connect("target.db").execute("SELECT count(*), sum(id) FROM orders").fetchone()
assert found == (100, 4950), found
print("the wheel works")
"#;

/// Imports every module that needs no framework or driver, and reads a configuration.
const IMPORTS: &str = r#"
import importlib, pathlib, pkgutil, litepost, litepost.compat
for module in pkgutil.walk_packages(litepost.__path__, "litepost.", lambda name: None):
    try:
        importlib.import_module(module.name)
    except ImportError as error:
        if not any(name in str(error).lower() for name in ("django", "sqlalchemy", "alembic", "pytest")):
            raise
config = pathlib.Path("outbox.toml")
config.write_text("[app.a]\ndb_dir = 'q'\n[app.a.db.r]\nwriter_class = 'builtins:object'\ntables = ['t']")
assert litepost.compat.load_config_toml(config)[0].all_tables() == ("t",)
"#;

/// The journey of `cargo xtask test`: the program is built by the debug profile, whose parts are there already.
pub fn test() -> Result<(bool, String)> {
    let wheel = build("dev")?;
    let done = used(&wheel).and_then(|()| use_on_oldest_python(&wheel));
    let closing = match &done {
        Ok(()) => "test result: 1 passed; 0 failed".to_owned(),
        Err(error) => format!("the wheel: FAILED: {error:#}\ntest result: 0 passed; 1 failed"),
    };
    println!("{closing}");
    Ok((done.is_ok(), closing))
}

/// Builds, installs, uses.
pub fn wheel(args: &Args) -> Result<()> {
    let wheel = build(if args.debug { "dev" } else { crate::dist::PROFILE })?;
    used(&wheel)?;
    let bytes = std::fs::metadata(&wheel)?.len();
    println!("{} ({} MB)", wheel.display(), bytes / 1_000_000);
    Ok(())
}

/// Builds the pure-Python wheel into `out`.
pub fn build_pure(out: &Path) -> Result<PathBuf> {
    let mut pip = command(setup::venv("wheel")?.join("pip"), &["wheel", "--quiet", "--no-deps", ".", "--wheel-dir"]);
    run(pip.arg(out))?;
    Ok(out.join(concat!("litepost-", env!("CARGO_PKG_VERSION"), "-py3-none-any.whl")))
}

/// Installs the pure-Python wheel. Alone, it must report the missing relay; with `program`, its event must be delivered.
pub fn use_pure(wheel: &Path, program: &Path) -> Result<()> {
    let clean = Folder::new()?;
    run(command("python3", &["-m", "venv"]).arg(clean.path()))?;
    run(command(clean.path().join("bin/pip"), &["install", "--quiet"]).arg(wheel))?;
    let python = || {
        let mut python = Command::new(clean.path().join("bin/python"));
        python.current_dir(clean.path()).env_clear().env("PATH", clean.path());
        python
    };
    let missing = python().args(["-m", "litepost", "run"]).output()?;
    let message = String::from_utf8_lossy(&missing.stderr);
    if missing.status.code() != Some(1) || !message.contains("does not include the relay") {
        return Err(Finding(format!("without a relay, the package says: {message}")).into());
    }
    // This reads the packaged SQL files.
    read(python().args(["-c", "import litepost; litepost.migrate('own.db')"]))?;
    let mut producer = python();
    producer.arg(root().join("examples/quickstart/shop.py"));
    println!("delivered: {}", quickstart::one(program, || producer)?);
    Ok(())
}

/// The pure-Python wheel, as a step of `cargo xtask test`.
pub fn test_pure() -> Result<()> {
    let out = Folder::new()?;
    let wheel = build_pure(out.path())?;
    use_pure(&wheel, &blocks::litepost()?)?;
    use_on_oldest_python(&wheel)
}

/// Installs a wheel, and only what it asks for, on the oldest supported Python. The environments of the other tests have
/// backports that pytest brings.
fn use_on_oldest_python(wheel: &Path) -> Result<()> {
    let python = pythons::oldest().context("Python 3.10 is missing: install it, or micromamba, which gets it")?;
    let clean = Folder::new()?;
    run(command(python, &["-m", "venv"]).arg(clean.path()))?;
    run(command(clean.path().join("bin/pip"), &["install", "--quiet"]).arg(wheel))?;
    run(command(clean.path().join("bin/python"), &["-I", "-c", IMPORTS]).current_dir(clean.path()))
}

/// Looks into it, installs it, uses it.
pub fn used(wheel: &Path) -> Result<()> {
    let name = wheel.file_name().unwrap_or_default().to_string_lossy().into_owned();
    // Whatever the interpreter; and on Linux for every machine whose C library is not older.
    if !name.contains("-py3-none-") || (cfg!(target_os = "linux") && !name.contains("manylinux")) {
        return Err(Finding(format!("{name} is tagged for less than it should be")).into());
    }
    let listed = read(&mut command("python3", &["-m", "zipfile", "-l", &wheel.display().to_string()]))?;
    if listed.lines().any(|line| line.contains(".so ") || line.contains(".pyd ")) {
        return Err(Finding(format!("the wheel holds a native module:\n{listed}")).into());
    }
    for needed in [
        "litepost/py.typed",
        "litepost/host.py",
        "litepost/inbox.py",
        "litepost/sql/schema.json",
        "litepost/_postgres/schema.sql",
        "litepost/django/migrations/0001_initial.py",
        "litepost/django/migrations/0002_cancel.py",
        "litepost/django/management/commands/litepost.py",
    ] {
        if !listed.contains(needed) {
            return Err(Finding(format!("the wheel lacks {needed}:\n{listed}")).into());
        }
    }
    let clean = target().join("venv-wheel-clean");
    run(&mut command("python3", &["-m", "venv", "--clear", &clean.display().to_string()]))?;
    let mut pip = command(clean.join("bin/pip"), &["install", "--quiet", "--no-index", "--no-deps"]);
    run(pip.arg(wheel))?;
    let site = read(&mut command(clean.join("bin/python"), &["-c", "import site; print(site.getsitepackages()[0])"]))?;
    let licenses = Path::new(site.trim()).join(format!("{DISTRIBUTION}.dist-info/licenses"));
    notices::check(&clean.join("bin/litepost"), &licenses)?;
    let folder = read(&mut command("mktemp", &["--directory", "--tmpdir", "litepost-wheel-XXXXXX"]))?;
    let folder = Path::new(folder.trim());
    let done = journeys(&clean, folder);
    let _ = std::fs::remove_dir_all(folder);
    done
}

/// The quick start, then the longer way, each in a folder of its own with nothing else in reach.
fn journeys(clean: &Path, folder: &Path) -> Result<()> {
    let start = root().join("examples/quickstart");
    let (shop, longer) = (folder.join("quickstart"), folder.join("longer"));
    for made in [&shop, &longer] {
        std::fs::create_dir(made)?;
    }
    for name in ["shop.py", "litepost.toml"] {
        std::fs::copy(start.join(name), shop.join(name))?;
    }
    let here = |folder: &Path, program: &str, args: &[&str]| {
        let mut command = Command::new(clean.join("bin").join(program));
        command.args(args).current_dir(folder).env_clear().env("PATH", "/usr/bin:/bin");
        run(&mut command)
    };
    here(&shop, "litepost", &["migrate", "--database", "shop.db"])?;
    here(&shop, "python", &["shop.py"])?;
    here(&shop, "litepost", &["run", "--until-idle"])?;
    let line = std::fs::read_to_string(shop.join("events.jsonl")).context("the relay wrote no events.jsonl")?;
    if !line.contains("OrderCreated") {
        return Err(Finding(format!("the quick start's event is not in {line:?}")).into());
    }
    here(&longer, "python", &["-c", SCRIPT])
}

/// Packs a copy of `wheel` into `out`. Before the notices are added, `edit` gets the paths of the binary and of `.dist-info`.
pub fn repack_with_notices(wheel: &Path, out: &Path, edit: impl FnOnce(&Path, &Path) -> Result<()>) -> Result<()> {
    let tool = setup::venv("wheel")?.join("wheel");
    let scratch = Folder::new()?;
    run(command(&tool, &["unpack", "--dest"]).arg(scratch.path()).arg(wheel))?;
    let tree = scratch.path().join(DISTRIBUTION);
    let program = tree.join(format!("{DISTRIBUTION}.data/scripts/litepost"));
    let metadata = tree.join(format!("{DISTRIBUTION}.dist-info"));
    edit(&program, &metadata)?;
    notices::write(&program, &metadata.join("licenses"))?;
    run(command(&tool, &["pack", "--dest-dir"]).arg(out).arg(&tree))
}

/// The wheel, built anew.
fn build(profile: &str) -> Result<PathBuf> {
    let maturin = setup::venv("wheel")?.join("maturin");
    let out = target().join("wheels");
    let _ = std::fs::remove_dir_all(&out);
    let mut build = command(maturin, &["build", "--profile", profile, "--out"]);
    build.arg(&out).current_dir(root().join("clients/python"));
    run(build.env("CARGO_TARGET_DIR", target()))?;
    let found = std::fs::read_dir(&out).with_context(|| format!("{} is missing", out.display()))?;
    let mut wheels: Vec<PathBuf> = found
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(|path| path.extension().is_some_and(|end| end == "whl"))
        .collect();
    match (wheels.pop(), wheels.is_empty()) {
        (Some(wheel), true) => repack_with_notices(&wheel, &out, |_, _| Ok(())).map(|()| wheel),
        _ => bail!("one wheel was expected in {}", out.display()),
    }
}
