//! Other versions of Rust than the machine's, from conda-forge or else from rustup.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::shell::{command, has, read, run, target};

/// An installed version of Rust, with Cargo and clippy.
pub struct Toolchain {
    bin: PathBuf,
}

impl Toolchain {
    /// Installs this version, with the standard libraries of the given targets, unless it is installed already.
    pub fn install(version: &str, triples: &[&str]) -> Result<Self> {
        let prefix = target().join(format!("conda-rust-{version}"));
        let has_targets = triples.iter().all(|triple| prefix.join("lib/rustlib").join(triple).is_dir());

        if !(has_targets && prefix.join("bin/cargo-clippy").is_file()) {
            if !has("micromamba") {
                return Self::install_with_rustup(version, triples);
            }

            // micromamba refuses the remains of an interrupted installation.
            let _ = std::fs::remove_dir_all(&prefix);
            let mut create = command("micromamba", &["create", "--yes", "--quiet", "--override-channels"]);
            create.args(["--channel", "conda-forge", "--prefix"]).arg(&prefix).arg(format!("rust={version}"));
            run(create.args(triples.iter().map(|triple| format!("rust-std-{triple}={version}"))))?;
        }

        Ok(Self { bin: prefix.canonicalize().context("cannot find the installed toolchain")?.join("bin") })
    }

    fn install_with_rustup(version: &str, triples: &[&str]) -> Result<Self> {
        ensure!(has("rustup"), "cannot install Rust {version}: install micromamba or rustup");

        let mut install = command("rustup", &["toolchain", "install", version, "--no-self-update"]);
        install.args(["--profile=minimal", "--component=clippy"]);
        run(install.args(triples.iter().map(|triple| format!("--target={triple}"))))?;

        let sysroot = read(&mut command("rustup", &["run", version, "rustc", "--print=sysroot"]))?;
        Ok(Self { bin: Path::new(sysroot.trim()).join("bin") })
    }

    /// A Cargo command that only type-checks, such as `check` or `clippy`. It compiles no C for the target `triple`.
    pub fn type_check(&self, subcommand: &str, triple: &str, target_directory: &Path) -> Result<Command> {
        /// The `links` names of the crates whose build scripts only compile C.
        const NATIVE_LIBRARIES: [&str; 5] = ["ring_core_0_17_14_", "zstd", "z", "openssl", "rdkafka"];

        let inherited_path = std::env::var_os("PATH").unwrap_or_default();
        let path = std::env::join_paths([self.bin.clone()].into_iter().chain(std::env::split_paths(&inherited_path)))?;

        let mut cargo = command(self.bin.join("cargo"), &[subcommand, "--locked", "--keep-going"]);
        cargo.args(["--target", triple, "--target-dir"]).arg(target_directory);
        cargo.env("PATH", path).env("RUSTC", self.bin.join("rustc")).env_remove("CARGO");
        cargo.env("CARGO_PROFILE_DEV_DEBUG", "false").env("CARGO_INCREMENTAL", "0");

        // An override replaces the crate's build script.
        for library in NATIVE_LIBRARIES {
            cargo.args(["--config", &format!("target.{triple}.{library}.rustc-link-lib=[]")]);
        }
        // SQLite's build script also writes the bindings, so it runs, but is told that the library already exists.
        cargo.env("LIBSQLITE3_SYS_USE_PKG_CONFIG", "1").env("SQLITE3_LIB_DIR", target_directory);

        Ok(cargo)
    }

    /// The target that this machine runs.
    pub fn host_triple(&self) -> Result<String> {
        Ok(read(&mut command(self.bin.join("rustc"), &["--print=host-tuple"]))?.trim().to_owned())
    }
}
