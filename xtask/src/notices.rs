//! The licence notices that every package with the binary carries, generated from the bill of materials.
//!
//! Invariant: a component without a licence text fails the packaging.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use regex::Regex;

use crate::dist::is_static;
use crate::sbom::{self, LicenseSource, Part};
use crate::shell::{command, read};

/// The file's name in every package.
pub const FILE: &str = "THIRD-PARTY-NOTICES.txt";

const INTRODUCTION: &str = "The litepost binary contains the components below. Each list of components is followed by a \
    licence text\nthat applies to them. A component with several texts is listed with each.\n";

/// Writes the notices for `program` into `directory`.
pub fn write(program: &Path, directory: &Path) -> Result<()> {
    let rust_docs = Path::new(read(&mut command("rustc", &["--print", "sysroot"]))?.trim()).join("share/doc/rust");
    let standard_texts = rust_docs.join("licenses");
    let mut notices = Notices::default();
    for Part { name, version, license, license_source, .. } in sbom::components()? {
        let title = format!("{name} {version} ({license})");
        let source = license_source.with_context(|| format!("cannot find the source of {title}"))?;
        notices.add_component(&title, &license, &source, &standard_texts)?;
    }

    let title = format!("The Rust standard library, {}", read(&mut command("rustc", &["--version"]))?.trim());
    notices.add(&title, &without_markup(&text_of(&rust_docs.join("COPYRIGHT-library.html"))?)?);
    // That page has the texts of the library's dependencies, and only names these.
    for license in ["Apache-2.0", "MIT", "BSD-2-Clause", "Unicode-3.0"] {
        notices.add(&title, &text_of(&standard_texts.join(format!("{license}.txt")))?);
    }

    if is_static(program)? {
        let version = read(&mut command("getconf", &["GNU_LIBC_VERSION"]))?;
        let title = format!("{} (LGPL-2.1-or-later), linked statically", version.trim());
        for file in ["/usr/share/doc/libc6/copyright", "/usr/share/common-licenses/LGPL-2.1"] {
            notices.add(&title, &text_of(Path::new(file))?);
        }
    }
    std::fs::create_dir_all(directory)?;
    Ok(std::fs::write(directory.join(FILE), notices.render())?)
}

/// Checks the notices that a package has installed in `directory` for its `program`.
pub fn check(program: &Path, directory: &Path) -> Result<()> {
    let text = text_of(&directory.join(FILE))?;
    let glibc = is_static(program)?.then_some("GNU LESSER GENERAL PUBLIC LICENSE");
    for needed in ["\ntokio ", "\nsqlite ", "\nopenssl ", "\nThe Rust standard library"].into_iter().chain(glibc) {
        ensure!(text.contains(needed), "the notices in {} lack {needed:?}", directory.display());
    }
    Ok(())
}

#[derive(Default)]
struct Notices {
    titles_by_text: BTreeMap<String, Vec<String>>,
}

impl Notices {
    fn add(&mut self, title: &str, text: &str) {
        let titles = self.titles_by_text.entry(text.replace("\r\n", "\n").trim_matches('\n').to_owned()).or_default();
        titles.push(title.to_owned());
        titles.dedup();
    }

    fn add_component(
        &mut self,
        title: &str,
        license: &str,
        source: &LicenseSource,
        standard_texts: &Path,
    ) -> Result<()> {
        match source {
            LicenseSource::File(file) => {
                let text = text_of(file)?;
                // A header's notice ends at its first line of asterisks.
                let end = text.find("\n****").filter(|_| file.extension().is_some_and(|extension| extension == "h"));
                self.add(title, end.and_then(|end| text.get(..end)).unwrap_or(&text));
            }
            LicenseSource::Crate { directory, authors, bundles_library } => {
                let files = license_files(directory, !bundles_library)?;
                for file in &files {
                    self.add(title, &text_of(file)?);
                }
                // A file in a subdirectory covers only code that the crate has copied.
                if !files.iter().any(|file| file.parent() == Some(directory)) {
                    let text = standard_text(license, standard_texts).with_context(|| {
                        format!("{title} has no licence file, and its licence has no standard text")
                    })?;
                    let authors = if authors.is_empty() { "its contributors".to_owned() } else { authors.join(", ") };
                    self.add(&format!("{title}, by {authors}"), &text);
                }
            }
        }
        Ok(())
    }

    fn render(&self) -> String {
        let rule = "=".repeat(80);
        let sections = self.titles_by_text.iter();
        let mut sections: Vec<String> =
            sections.map(|(text, titles)| format!("\n{rule}\n{}\n{rule}\n\n{text}\n", titles.join("\n"))).collect();
        sections.sort();
        INTRODUCTION.to_owned() + &sections.concat()
    }
}

fn license_files(directory: &Path, recursive: bool) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory).with_context(|| format!("cannot read {}", directory.display()))? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
        if path.is_dir() {
            if recursive && !["tests", "benches", "examples"].contains(&name.as_str()) {
                files.extend(license_files(&path, true)?);
            }
        } else if ["license", "licence", "copying", "copyright", "notice", "unlicense"]
            .iter()
            .any(|start| name.starts_with(start))
            && path.extension().is_none_or(|extension| extension != "rs")
        {
            files.push(path);
        }
    }
    Ok(files)
}

/// The text of the first alternative in an SPDX expression that has one. One text cannot satisfy an `AND`.
fn standard_text(license: &str, standard_texts: &Path) -> Option<String> {
    let mut alternatives = license.split(" OR ").filter(|_| !license.contains(" AND "));
    alternatives.find_map(|name| text_of(&standard_texts.join(format!("{name}.txt"))).ok())
}

fn text_of(file: &Path) -> Result<String> {
    let bytes = std::fs::read(file).with_context(|| format!("cannot read the licence text {}", file.display()))?;
    ensure!(!bytes.trim_ascii().is_empty(), "the licence text {} is empty", file.display());
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

fn without_markup(html: &str) -> Result<String> {
    let text = Regex::new("<[^>]*>")?.replace_all(html, "");
    let text = Regex::new(r"\n\s*\n")?.replace_all(&text, "\n\n").into_owned();
    let entities = [("&#34;", "\""), ("&#39;", "'"), ("&#60;", "<"), ("&#62;", ">"), ("&#38;", "&")];
    Ok(entities.iter().fold(text, |text, (entity, character)| text.replace(entity, character)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The notices of a crate whose files each contain their own name. Only MIT has a standard text.
    fn notices(license: &str, files: &[&str]) -> Result<String> {
        let folder = tempfile::tempdir().unwrap();
        let directory = folder.path().join("crate");
        std::fs::create_dir_all(directory.join("src")).unwrap();
        std::fs::write(folder.path().join("MIT.txt"), "[standard]").unwrap();
        for file in files {
            std::fs::write(directory.join(file), format!("[{file}]")).unwrap();
        }
        let source = LicenseSource::Crate { directory, authors: vec!["The a project".into()], bundles_library: false };
        let mut notices = Notices::default();
        notices.add_component("a 1.0", license, &source, folder.path())?;
        Ok(notices.render())
    }

    #[test]
    fn a_crate_contributes_every_licence_file_and_no_source_file() {
        let text = notices("MIT", &["LICENSE-MIT", "NOTICE", "src/LICENSE", "src/notice.rs"]).unwrap();
        let texts: Vec<&str> = text.lines().filter(|line| line.starts_with('[')).collect();
        assert_eq!(texts, ["[LICENSE-MIT]", "[NOTICE]", "[src/LICENSE]"]);
    }

    #[test]
    fn a_crate_without_its_own_licence_file_needs_a_standard_text() {
        let text = notices("Zlib OR MIT", &["src/LICENSE"]).unwrap();
        assert!(text.contains("a 1.0, by The a project\n") && text.contains("[standard]"), "{text}");
        for license in ["Zlib", "", "MIT AND Zlib", "(ISC OR MIT OR 0BSD) AND Zlib"] {
            let error = notices(license, &["src/LICENSE"]).unwrap_err().to_string();
            assert!(error.starts_with("a 1.0 has no licence file"), "{license}: {error}");
        }
    }
}
