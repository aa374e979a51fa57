//! The deliberate differences from the released manual. `tests/release/manual/breaks.txt` lists them, and describes its format.
//!
//! Invariant: an entry that has no reason, or that matches nothing, is an error.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, bail, ensure};

use crate::blocks::page::{Kind, Mark, Step};
use crate::shell::root;
use crate::tidy::Source;

pub const FILE: &str = "tests/release/manual/breaks.txt";

/// The entries of [`FILE`].
#[derive(Default)]
pub struct Breaks {
    /// The documented names that no longer exist.
    pub names: BTreeSet<String>,
    blocks: Vec<BlockBreak>,
}

/// A step of a page that no longer works as it was released.
struct BlockBreak {
    /// `PAGE:LINE`
    location: String,
    /// The upgrade step, as the old text and its replacement. Without one, the step is not run.
    edit: Option<(String, String)>,
    reason: String,
}

impl Breaks {
    pub fn load() -> Result<Self> {
        Self::parse(&std::fs::read_to_string(root().join(FILE))?).context(FILE)
    }

    fn parse(text: &str) -> Result<Self> {
        let mut breaks = Self::default();
        for paragraph in text.split("\n\n") {
            breaks.add_entry(paragraph).with_context(|| format!("in the entry\n{paragraph}\n"))?;
        }
        Ok(breaks)
    }

    fn add_entry(&mut self, paragraph: &str) -> Result<()> {
        let mut fields = Vec::new();
        for line in paragraph.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            match line.split_once(':') {
                Some((key @ ("name" | "block" | "old" | "new" | "reason"), value)) => fields.push((key, value.trim())),
                _ => bail!("`{line}` is not a field"),
            }
        }
        if fields.is_empty() {
            return Ok(());
        }

        let values = |key: &'static str| fields.iter().filter(move |field| field.0 == key).map(|field| field.1);
        let reason = values("reason").find(|reason| !reason.is_empty()).context("the reason is missing")?;
        let edit = match (&values("old").collect::<Vec<_>>()[..], &values("new").collect::<Vec<_>>()[..]) {
            ([], []) => None,
            ([old], [new]) if !old.is_empty() => Some((old.replace("\\n", "\n"), new.replace("\\n", "\n"))),
            _ => bail!("an edit has one `old` and one `new`"),
        };

        self.names.extend(values("name").map(str::to_owned));
        self.blocks.extend(values("block").map(|location| BlockBreak {
            location: location.to_owned(),
            edit: edit.clone(),
            reason: reason.to_owned(),
        }));
        Ok(())
    }

    /// Edits or leaves out the listed steps.
    pub fn apply(&self, pages: &mut [(Source, Vec<Step>)]) -> Result<()> {
        for entry in &self.blocks {
            entry.apply(pages).with_context(|| format!("{FILE}: {}", entry.location))?;
        }
        Ok(())
    }
}

impl BlockBreak {
    fn apply(&self, pages: &mut [(Source, Vec<Step>)]) -> Result<()> {
        let (page_name, line) = self.location.split_once(':').context("write PAGE:LINE")?;
        let line: usize = line.parse()?;
        let (_, steps) = pages.iter_mut().find(|(source, _)| source.name == page_name).context("no such page")?;
        let step = steps.iter_mut().find(|step| step.line == line).context("no block begins on this line")?;

        match (&mut step.kind, &self.edit) {
            (Kind::Block(block), Some(edit)) => replace(&mut block.text, edit)?,
            (Kind::Block(block), None) => block.marks.insert(0, Mark::NotRun(format!("a break: {}", self.reason))),
            (Kind::Hidden(commands), Some(edit)) => replace(commands, edit)?,
            (Kind::Hidden(commands), None) => commands.clear(),
            (Kind::Servers(_), _) => bail!("this line starts servers"),
        }
        Ok(())
    }
}

fn replace(text: &mut String, (old, new): &(String, String)) -> Result<()> {
    ensure!(text.contains(old), "the block does not contain `{old}`");
    *text = text.replace(old, new);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::blocks::page::steps;

    const PAGE: &str = "```sh\nlitepost run --old\n```\n";

    fn steps_after(breaks: &str) -> Result<Vec<Step>> {
        let mut pages = [(Source { name: "page.md".into(), text: PAGE.into() }, steps(PAGE)?)];
        Breaks::parse(breaks)?.apply(&mut pages)?;
        let [(_, steps)] = pages;
        Ok(steps)
    }

    #[test]
    fn a_break_edits_its_block() {
        let steps = steps_after("# A comment.\n\nblock: page.md:1\nold: --old\nnew: --new\nreason: clearer\n").unwrap();
        assert!(matches!(&steps[0].kind, Kind::Block(block) if block.text == "litepost run --new\n"));
    }

    #[test]
    fn a_break_without_an_edit_leaves_its_block_out() {
        let steps = steps_after("block: page.md:1\nreason: unsafe\n").unwrap();
        let expected = [Mark::NotRun("a break: unsafe".into())];
        assert!(matches!(&steps[0].kind, Kind::Block(block) if block.marks == expected));
    }

    #[test]
    fn an_incomplete_or_unmatched_entry_is_an_error() {
        for (entry, message) in [
            ("name: key .a", "the reason is missing"),
            ("page: page.md\nreason: r", "is not a field"),
            ("block: page.md:1\nold: --old\nreason: r", "one `old` and one `new`"),
            ("block: other.md:1\nreason: r", "no such page"),
            ("block: page.md:2\nreason: r", "no block begins"),
            ("block: page.md:1\nold: --other\nnew:\nreason: r", "does not contain"),
        ] {
            let error = format!("{:#}", steps_after(entry).unwrap_err());
            assert!(error.contains(message), "{entry}: {error}");
        }
    }

    #[test]
    fn the_repositorys_list_is_valid() {
        assert_eq!(Breaks::load().err().map(|error| format!("{error:#}")), None);
    }
}
