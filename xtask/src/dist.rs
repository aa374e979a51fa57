//! `cargo xtask dist`: the release artifacts for Linux, all from one static build.
//!
//! Each artifact is installed outside the checkout and must deliver an event there.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::mpsc;

use anyhow::{Context, Result, ensure};

use crate::quickstart::Folder;
use crate::shell::{cargo, command, read, root, run as sh, target};
use crate::summary::Summary;
use crate::{deb, notices, npm, sbom, setup, wheel};

/// The Cargo profile of every package.
pub const PROFILE: &str = "release-lto";
const VERSION: &str = env!("CARGO_PKG_VERSION");
const ARCH: &str = std::env::consts::ARCH;

/// Options of `cargo xtask dist`.
#[derive(clap::Args, Default)]
pub struct Args {
    /// Package this static binary instead of building one
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
}

/// Builds and tests every artifact, into `target/dist`.
pub fn run(args: &Args) -> Result<()> {
    let program = match &args.binary {
        Some(path) => std::path::absolute(path)?,
        None => build()?,
    };
    ensure!(is_static(&program)?, "{} is linked dynamically; unset RUSTFLAGS and build again", program.display());
    let out = target().join("dist");
    let _ = std::fs::remove_dir_all(&out);
    std::fs::create_dir_all(&out)?;
    let mut summary = Summary::default();
    summary.step("static archive", || use_archive(&archive(&program, &out)?));
    summary.step("Debian package", || deb::release(&program, &out));
    summary.step("wheels", || {
        let pure = wheel::build_pure(&out)?;
        wheel::use_pure(&pure, &program)?;
        let [glibc, musl] = ["manylinux2014", "musllinux_1_2"].map(|policy| format!("{policy}_{ARCH}"));
        let for_glibc = platform_wheel(&pure, &program, &glibc, &out)?;
        let for_musl = platform_wheel(&pure, &program, &musl, &out)?;
        for (platform, expected) in [(&*glibc, &for_glibc), (&*musl, &for_musl), ("macosx_14_0_arm64", &pure)] {
            check_pip_chooses(expected, platform, &out)?;
        }
        wheel::used(&for_glibc)
    });
    summary.step("npm packages", || npm::release(&program, &out));
    summary.step("checksums", || {
        sh(command("sh", &["-c", "sha256sum litepost* > SHA256SUMS && ls -lh \"$PWD\"/*"]).current_dir(&out))
    });
    summary.close()
}

/// Whether the binary needs no shared library.
pub fn is_static(program: &Path) -> Result<bool> {
    Ok(!read(command("readelf", &["--dynamic"]).arg(program))?.contains("(NEEDED)"))
}

/// Copies the manual's pages into `directory`, at the paths that messages cite.
pub fn copy_manual(directory: &Path) -> Result<()> {
    let pages = read(&mut command("find", &["docs", "-name", "*.md", "-not", "-path", "docs/book/*"]))?;
    read(command("cp", &["--parents"]).args(pages.lines()).arg(directory)).map(drop)
}

fn build() -> Result<PathBuf> {
    setup::compilers()?;
    // An explicit target keeps the flag away from procedural macros, which cannot be static.
    let triple = format!("{ARCH}-unknown-linux-gnu");
    let flags = format!("CARGO_TARGET_{}_RUSTFLAGS", triple.to_uppercase().replace('-', "_"));
    let mut build = cargo(&["build", "--profile", PROFILE, "--locked", "--target", &triple]);
    sh(build.args(["--package", "litepost-cli", "--bin", "litepost"]).env(flags, "-C target-feature=+crt-static"))?;
    Ok(target().join(triple).join(PROFILE).join("litepost"))
}

fn archive(program: &Path, out: &Path) -> Result<PathBuf> {
    let name = format!("litepost-{VERSION}-{ARCH}-linux");
    let scratch = Folder::new()?;
    let tree = scratch.path().join(&name);
    std::fs::create_dir(&tree)?;
    std::fs::copy(program, tree.join("litepost"))?;
    read(
        command("cp", &["README.md", "LICENSE-MIT", "LICENSE-APACHE", "contrib/systemd/litepost.service"]).arg(&tree),
    )?;
    std::fs::write(tree.join("litepost.cdx.json"), sbom::document()?)?;
    notices::write(program, &tree)?;
    copy_manual(&tree)?;
    let archive = out.join(format!("{name}.tar.gz"));
    let mut tar = command("tar", &["--owner=0", "--group=0", "--sort=name", "-czf"]);
    sh(tar.arg(&archive).arg(&name).current_dir(scratch.path()))?;
    Ok(archive)
}

/// Runs the binary in a chroot that holds only the archive and `/dev`: first to a file, then to a webhook on `localhost`.
fn use_archive(archive: &Path) -> Result<()> {
    let folder = Folder::new()?;
    let jail = folder.path();
    sh(command("tar", &["--strip-components=1", "-xf"]).arg(archive).current_dir(jail))?;
    notices::check(&jail.join("litepost"), jail)?;
    ensure!(jail.join("docs/start/install.md").is_file(), "the archive lacks the manual");
    sh(command(jail.join("litepost"), &["demo", "--kills", "2"]).current_dir(jail))?;
    // In a static glibc binary, the getrandom crate reads /dev/urandom.
    std::fs::create_dir(jail.join("dev"))?;
    let script = r#"mount --rbind /dev "$0/dev" && exec unshare --wd=/ --root "$0" "$@""#;
    let inside = |args: &[&str]| {
        let mut chroot = command("timeout", &["120", "unshare", "--map-root-user", "--mount", "sh", "-c", script]);
        sh(chroot.arg(jail).arg("/litepost").args(args).env_clear().env("PATH", "/usr/bin:/bin"))
    };
    let deliver = |database: &str| {
        inside(&["migrate", "--database", database])?;
        inside(&["enqueue", "--database", database, "--topic", "orders", "--payload", r#"{"total":4999}"#])?;
        inside(&["run", "--until-idle"])
    };
    std::fs::copy(root().join("examples/quickstart/litepost.toml"), jail.join("litepost.toml"))?;
    deliver("shop.db")?;
    ensure!(std::fs::read_to_string(jail.join("events.jsonl"))?.contains("4999"), "the event was not delivered");

    // With this file, the lookup fails unless the binary ignores the host's NSS modules.
    std::fs::create_dir_all(jail.join("etc/ssl/certs"))?;
    std::fs::write(jail.join("etc/nsswitch.conf"), "hosts: absent [UNAVAIL=return] files\n")?;
    std::fs::write(jail.join("etc/hosts"), "127.0.0.1 localhost\n")?;
    // The HTTP client does not start without CA certificates.
    std::fs::copy("/etc/ssl/certs/ca-certificates.crt", jail.join("etc/ssl/certs/ca-certificates.crt"))?;
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let config = format!(
        "[app.hooks]\ndatabase = 'hooks.db'\n[app.hooks.sink.partner]\ntype = 'http'\n\
         connection = {{ url = 'http://localhost:{}/', allow_private_addresses = true }}\n",
        listener.local_addr()?.port()
    );
    std::fs::write(jail.join("litepost.toml"), config)?;
    let (sender, received) = mpsc::channel();
    std::thread::spawn(move || answer_one(&listener, &sender));
    deliver("hooks.db")?;
    let body = received.try_recv().context("no request reached localhost")?;
    ensure!(body.contains("4999"), "the webhook received {body:?}");
    Ok(())
}

/// Reports the body of one HTTP request, then acknowledges it.
fn answer_one(listener: &TcpListener, bodies: &mpsc::Sender<String>) -> Result<()> {
    let mut request = BufReader::new(listener.accept()?.0);
    let head: Vec<String> =
        request.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let length = head.iter().find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
    let mut body = String::new();
    request.by_ref().take(length.context("the request has no length")?).read_to_string(&mut body)?;
    bodies.send(body)?;
    Ok(request.get_mut().write_all(b"HTTP/1.1 204 No Content\r\n\r\n")?)
}

/// The pure-Python wheel with the binary added as a script. A static binary satisfies every Linux policy.
fn platform_wheel(pure: &Path, program: &Path, platform: &str, out: &Path) -> Result<PathBuf> {
    let tag = format!("py3-none-{platform}");
    wheel::repack_with_notices(pure, out, |program_path, metadata| {
        std::fs::create_dir_all(program_path.with_file_name(""))?;
        std::fs::copy(program, program_path)?;
        let description = format!("Wheel-Version: 1.0\nGenerator: xtask\nRoot-Is-Purelib: false\nTag: {tag}\n");
        Ok(std::fs::write(metadata.join("WHEEL"), description)?)
    })?;
    Ok(out.join(format!("litepost-{VERSION}-{tag}.whl")))
}

/// Checks which of the wheels in `out` pip takes for `platform`.
fn check_pip_chooses(expected: &Path, platform: &str, out: &Path) -> Result<()> {
    let downloads = Folder::new()?;
    let mut pip = command(setup::venv("wheel")?.join("pip"), &["download", "--quiet", "--no-index", "--no-deps"]);
    sh(pip.args(["litepost", "--platform", platform, "--find-links"]).arg(out).current_dir(downloads.path()))?;
    let is_chosen = downloads.path().join(expected.strip_prefix(out)?).is_file();
    ensure!(is_chosen, "for {platform}, pip does not choose {}", expected.display());
    Ok(())
}
