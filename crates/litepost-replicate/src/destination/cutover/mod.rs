//! Turns a replica into a database that the application can use.
//!
//! Invariants: whatever the source's schema has is either created or named in the result; what exists already is left
//! alone, so that an interrupted cutover can be repeated; a sequence never moves backwards.

mod expression;
mod keyless;
mod sequences;
mod server;
mod sqlite;
mod trial;

use std::collections::BTreeMap;

use litepost_sql::dialect::{Dialect, MYSQL};

use self::trial::IndexTrial;
use super::dialect::ServerProfile;
use super::layout::{ReplicaLayout, TableLayout};
use super::session::{StepFault, TargetSession, TransactionStep};
use super::tokens::{self, Token};
use super::{CutoverReport, ReplicaSchema, constraints, refused};
use crate::Error;
use crate::catalog::is_own_collation;
use crate::table::{Index, IndexPart};

/// Statements that succeed or fail together, and what they add.
struct CutoverAction {
    what: String,
    statements: Vec<String>,
    /// Whether the cutover fails without it.
    is_required: bool,
    /// Present for an index.
    trial: Option<IndexTrial>,
}

#[derive(Default)]
pub(super) struct CutoverPlan {
    actions: Vec<CutoverAction>,
    untranslated: Vec<String>,
    notes: Vec<String>,
    unset_sequences: Vec<String>,
    /// Why sequences cannot take their values.
    out_of_range: Vec<String>,
}

/// A foreign key that a cutover has added. It is dropped when `overwrite` undoes the cutover, because a column's type may
/// change; the next cutover adds it again.
pub(super) struct AddedKey {
    /// The source's names of the tables that it joins.
    pub(super) tables: [String; 2],
    pub(super) drop: String,
}

pub(super) fn added_keys(engine: &ServerProfile, layouts: &ReplicaLayout) -> Vec<AddedKey> {
    let mut added = Vec::new();
    for layout in layouts.tables.values().filter(|_| engine.dialect == Dialect::Postgres) {
        let was_cut_over = layout.recorded.as_ref().is_some_and(|record| record.cut_over);
        let Some(existing) = layout.existing.as_ref().filter(|_| was_cut_over) else { continue };
        for (key, name) in server::named_keys(engine, layout) {
            if existing.names.contains(&name) {
                let drop = format!("ALTER TABLE {} DROP CONSTRAINT IF EXISTS {}", layout.written, engine.quote(&name));
                added.push(AddedKey { tables: [layout.source.name.clone(), key.parent.clone()], drop });
            }
        }
    }
    added
}

struct TableCutoverPlanner<'a> {
    engine: &'a ServerProfile,
    schema: &'a ReplicaSchema,
    layout: &'a TableLayout,
    /// The source's `CREATE TABLE` statement.
    definition: Vec<Token>,
    /// The highest key that SQLite has assigned, if it assigns them.
    sequence: Option<i64>,
}

pub(super) fn plan(
    session: &mut dyn TargetSession,
    schema: &ReplicaSchema,
    layouts: &ReplicaLayout,
    sequences: &BTreeMap<String, i64>,
) -> Result<CutoverPlan, StepFault> {
    let engine = session.engine().clone();
    let contexts = layouts.tables.values().map(|layout| TableCutoverPlanner {
        engine: &engine,
        schema,
        layout,
        definition: tokens::split(schema.table_sql(&layout.source.name).unwrap_or_default()),
        sequence: sequences.get(&layout.source.name).copied(),
    });
    let contexts: Vec<TableCutoverPlanner<'_>> = contexts.collect();
    let mut work = CutoverPlan::default();
    for context in &contexts {
        if context.layout.record.created {
            context.name_omissions(&mut work);
        }
        keyless::drop_key(context, &mut work);
        if engine.dialect == Dialect::Sqlite {
            sqlite::table(context, &mut work);
        } else {
            server::table(session, context, &mut work)?;
        }
    }
    // Foreign keys need the unique indexes of every table.
    for context in contexts.iter().filter(|_| engine.dialect != Dialect::Sqlite) {
        server::finish(context, layouts, &mut work);
    }
    if engine.dialect == Dialect::Postgres {
        sequences::standalone(session, schema, &contexts, sequences, &mut work)?;
        validate_own_keys(session, layouts, &mut work)?;
    }
    let existing = contexts.iter().filter(|context| !context.layout.record.created).count();
    if existing > 0 {
        let total = contexts.len();
        work.notes.push(format!(
            "tables that existed in the target keep their own indexes and constraints: {existing} of {total}"
        ));
    }
    for object in &schema.objects {
        if object.kind == "view" || (object.kind == "trigger" && schema.table(&object.table).is_some()) {
            work.skip(&format!("{} {}", object.kind, object.name), "views and triggers are not copied");
        }
    }
    Ok(work)
}

/// Checks the rows against the foreign keys that the target had already. One that they violate stays `NOT VALID`.
fn validate_own_keys(
    session: &mut dyn TargetSession,
    layouts: &ReplicaLayout,
    work: &mut CutoverPlan,
) -> Result<(), StepFault> {
    let engine = session.engine().clone();
    for key in constraints::foreign_keys(session)? {
        let ends = [&key.child, &key.parent].map(|end| layouts.by_target_name(&end.table));
        let is_added =
            |child: &TableLayout| server::named_keys(&engine, child).iter().any(|(_, name)| *name == key.name);
        let was_written = ends.iter().flatten().any(|layout| !layout.is_frozen);
        if ends.iter().all(Option::is_none) || ends[0].is_some_and(is_added) || (key.is_valid && !was_written) {
            continue;
        }
        let what = format!("checking existing rows against the foreign key {} of {}", key.name, key.table);
        let alter = |verb: &str| format!("ALTER TABLE {} {verb} CONSTRAINT {}", key.table, engine.quote(&key.name));
        if key.is_valid {
            work.add(&what, [alter("DROP"), key.add.clone()]);
        }
        work.add(&what, [alter("VALIDATE")]);
    }
    Ok(())
}

impl CutoverPlan {
    fn add(&mut self, what: &str, statements: impl IntoIterator<Item = String>) {
        let statements = statements.into_iter().collect();
        self.actions.push(CutoverAction { what: what.to_owned(), statements, is_required: false, trial: None });
    }

    fn require(&mut self, what: &str, statement: String) {
        self.actions.push(CutoverAction {
            what: what.to_owned(),
            statements: vec![statement],
            is_required: true,
            trial: None,
        });
    }

    fn add_index(&mut self, what: &str, statement: String, trial: IndexTrial) {
        self.actions.push(CutoverAction {
            what: what.to_owned(),
            statements: vec![statement],
            is_required: false,
            trial: Some(trial),
        });
    }

    fn skip(&mut self, what: &str, why: &str) {
        self.untranslated.push(format!("{what}: {why}"));
    }

    pub(super) fn require_in_range(&self) -> Result<(), Error> {
        if self.out_of_range.is_empty() {
            return Ok(());
        }
        let hint = "widen the range with ALTER SEQUENCE, or correct the value if --sequence has given it";
        Err(refused(self.out_of_range.join("; "), hint))
    }

    pub(super) fn describe(mut self) -> CutoverReport {
        self.untranslated.dedup();
        let statements = self.actions.into_iter().flat_map(|action| action.statements).collect();
        let Self { untranslated, notes, unset_sequences, .. } = self;
        CutoverReport { statements, untranslated, notes, unset_sequences, ..CutoverReport::default() }
    }

    /// Runs `first`, each action that the server accepts, and `last`; in one transaction where the server can.
    pub(super) fn run(
        mut self,
        session: &mut dyn TargetSession,
        first: TransactionStep,
        last: &[TransactionStep],
    ) -> Result<CutoverReport, StepFault> {
        let is_atomic = session.engine().dialect != MYSQL && !session.engine().is_libsql;
        let savepoint = |verb: &str| is_atomic.then(|| TransactionStep::Sql(format!("{verb}SAVEPOINT litepost")));
        session.run(&[first], !is_atomic)?;
        for action in std::mem::take(&mut self.actions) {
            let steps = savepoint("").into_iter().chain(action.statements.iter().cloned().map(TransactionStep::Slow));
            match session.run(&steps.chain(savepoint("RELEASE ")).collect::<Vec<_>>(), !is_atomic) {
                Ok(()) => self.actions.push(action),
                Err(StepFault::Rejected { code, message, context }) if action.is_required => {
                    return Err(StepFault::Rejected { code, message: format!("{}: {message}", action.what), context });
                }
                Err(StepFault::Rejected { message, .. }) => {
                    self.skip(&action.what, &message);
                    match savepoint("ROLLBACK TO ") {
                        Some(undo) => session.run(&[undo], false)?,
                        None => session.rollback()?,
                    }
                }
                Err(fault) => return Err(fault),
            }
        }
        session.run(last, true)?;
        Ok(self.describe())
    }
}

impl TableCutoverPlanner<'_> {
    /// Names the parts of the source's definition that the table's description does not carry.
    fn name_omissions(&self, work: &mut CutoverPlan) {
        let table = &self.layout.source;
        if self.definition.windows(2).any(|pair| pair[0].is("on") && pair[1].is("conflict")) {
            work.skip(&format!("the ON CONFLICT clauses of {}", table.name), "a conflict is an error in the target");
        }
        if self.definition.iter().filter(|token| token.is("references")).count() > table.foreign_keys.len() {
            work.skip(
                &format!("some foreign keys of {}", table.name),
                "they use tables or columns that are not replicated",
            );
        }
        let mut options = self.definition.iter().rev().take_while(|token| !token.is(")"));
        if self.engine.dialect == Dialect::Sqlite && options.any(|token| token.is("strict")) {
            work.skip(&format!("STRICT on {}", table.name), "the target's table takes values of any type");
        }
    }

    fn has(&self, name: &str) -> bool {
        self.layout.existing.as_ref().is_some_and(|existing| existing.names.contains(name))
    }

    /// The name that the source gives the constraint `keyword (…)` whose content passes `is_it`. Django's migrations
    /// refer to constraints by these names.
    fn constraint_name(&self, keyword: &str, is_it: impl Fn(&[Token]) -> bool) -> Option<&str> {
        (0..self.definition.len()).find_map(|at| match &self.definition[at..] {
            [constraint, name, kind, rest @ ..] if constraint.is("constraint") && kind.is(keyword) => {
                tokens::enclosed(rest).filter(|content| is_it(content)).and(name.name())
            }
            _ => None,
        })
    }

    fn index_name(&self, index: &Index) -> String {
        if !is_constraint(index) {
            return self.engine.object_name(&index.name);
        }
        let columns: Vec<&str> = index.parts.iter().filter_map(|part| part.column.as_deref()).collect();
        let declared = self
            .constraint_name("unique", |content| content.iter().filter_map(Token::name).eq(columns.iter().copied()));
        // SQLite lets several tables use one constraint name, but an index's name must be unique.
        let is_shared = |name: &&str| {
            let others = self.schema.objects.iter().filter(|object| object.name != self.layout.source.name);
            others
                .filter(|object| object.sql.contains(*name))
                .any(|object| tokens::split(&object.sql).iter().any(|token| token.name() == Some(*name)))
        };
        let usual = format!("{}_{}_key", self.layout.name, columns.join("_"));
        self.engine.object_name(declared.filter(|name| !is_shared(name)).unwrap_or(&usual))
    }
}

/// What the target can keep of a unique index with a collation of the application: values differ at least in their bytes.
fn exact_index(context: &TableCutoverPlanner<'_>, index: &Index) -> Option<Index> {
    let exact = |part: &IndexPart| match &part.collation {
        name if is_own_collation(name) => IndexPart { collation: "BINARY".to_owned(), ..part.clone() },
        _ => part.clone(),
    };
    let parts: Vec<IndexPart> = index.parts.iter().map(exact).collect();
    let name = format!("{}_exact", context.index_name(index));
    (index.unique && parts != index.parts).then(|| Index { name, parts, ..index.clone() })
}

/// Whether the index was declared as a UNIQUE constraint.
fn is_constraint(index: &Index) -> bool {
    index.name.starts_with("sqlite_autoindex_")
}
