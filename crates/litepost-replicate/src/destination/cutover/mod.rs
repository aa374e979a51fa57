//! Turns a replica into a database that the application can use.
//!
//! Invariants: whatever the source's schema has is either created or named in the result; what exists already is left
//! alone, so that an interrupted cutover can be repeated; a sequence never moves backwards.

mod computed_default;
mod expression;
mod keyless;
mod sequences;
mod server;
mod sqlite;
mod trial;

use std::collections::BTreeMap;

use litepost_sql::dialect::{Dialect, MYSQL};

pub(super) use self::server::lost_defaults;
use self::trial::IndexTrial;
use super::dialect::ServerProfile;
use super::layout::{ReplicaLayout, TableLayout};
use super::session::{StepFault, TargetSession, TransactionStep};
use super::tokens::{self, Token};
use super::{CutoverReport, ReplicaSchema, constraints, refused};
use crate::Error;
use crate::catalog::is_application_collation;
use crate::table::{Index, IndexPart};

/// Statements that succeed or fail together, and what they add.
struct CutoverAction {
    description: String,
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
    sequence_range_errors: Vec<String>,
}

/// A foreign key that a cutover has added. It is dropped when `overwrite` undoes the cutover, because a column's type may
/// change; the next cutover adds it again.
pub(super) struct AddedForeignKey {
    /// The source's names of the tables that it joins.
    pub(super) tables: [String; 2],
    pub(super) drop_sql: String,
}

/// The foreign keys that an earlier cutover added to a PostgreSQL target, and that still exist.
pub(super) fn added_foreign_keys(server: &ServerProfile, layouts: &ReplicaLayout) -> Vec<AddedForeignKey> {
    let mut foreign_keys = Vec::new();
    for layout in layouts.tables.values().filter(|_| server.dialect == Dialect::Postgres) {
        let was_cut_over = layout.current_record.as_ref().is_some_and(|record| record.cut_over);
        let Some(existing) = layout.existing_table.as_ref().filter(|_| was_cut_over) else { continue };

        for (key, name) in server::named_foreign_keys(server, layout) {
            if existing.index_and_constraint_names.contains(&name) {
                let drop_sql =
                    format!("ALTER TABLE {} DROP CONSTRAINT IF EXISTS {}", layout.quoted_table, server.quote(&name));
                foreign_keys
                    .push(AddedForeignKey { tables: [layout.source.name.clone(), key.parent.clone()], drop_sql });
            }
        }
    }
    foreign_keys
}

struct TableCutoverPlanner<'a> {
    server: &'a ServerProfile,
    schema: &'a ReplicaSchema,
    layout: &'a TableLayout,
    /// The source's `CREATE TABLE` statement.
    create_table_tokens: Vec<Token>,
    /// The highest key that SQLite has assigned, if it assigns them.
    last_assigned_key: Option<i64>,
}

/// Plans the statements that give the target the source's indexes, constraints, defaults and sequences. `last_keys` has
/// the highest number that the source has assigned, by table.
pub(super) fn plan_cutover(
    session: &mut dyn TargetSession,
    schema: &ReplicaSchema,
    layouts: &ReplicaLayout,
    last_keys: &BTreeMap<String, i64>,
) -> Result<CutoverPlan, StepFault> {
    let server = session.server().clone();
    let planners = layouts.tables.values().map(|layout| TableCutoverPlanner {
        server: &server,
        schema,
        layout,
        create_table_tokens: tokens::tokenize(schema.table_sql(&layout.source.name).unwrap_or_default()),
        last_assigned_key: last_keys.get(&layout.source.name).copied(),
    });
    let planners: Vec<TableCutoverPlanner<'_>> = planners.collect();

    let mut plan = CutoverPlan::default();
    for planner in &planners {
        if planner.layout.is_created_by_litepost() {
            planner.report_unsupported_clauses(&mut plan);
        }
        keyless::plan_key_removal(planner, &mut plan);
        if server.dialect == Dialect::Sqlite {
            sqlite::plan_table(planner, &mut plan);
        } else {
            server::plan_table(session, planner, &mut plan)?;
        }
    }

    // Foreign keys need the unique indexes of every table.
    for planner in planners.iter().filter(|_| server.dialect != Dialect::Sqlite) {
        server::plan_foreign_keys_and_statistics(planner, layouts, &mut plan);
    }
    if server.dialect == Dialect::Postgres {
        sequences::plan_standalone_sequences(session, schema, &planners, last_keys, &mut plan)?;
        validate_preexisting_foreign_keys(session, layouts, &mut plan)?;
    }

    let preexisting_count = planners.iter().filter(|planner| !planner.layout.is_created_by_litepost()).count();
    if preexisting_count > 0 {
        let table_count = planners.len();
        plan.notes.push(format!(
            "tables that existed in the target keep their own indexes and constraints: {preexisting_count} of {table_count}"
        ));
    }

    for object in &schema.objects {
        if object.kind == "view" || (object.kind == "trigger" && schema.table(&object.table).is_some()) {
            plan.report_omission(&format!("{} {}", object.kind, object.name), "views and triggers are not copied");
        }
    }
    Ok(plan)
}

/// Checks the rows against the foreign keys that the target had already. One that they violate stays `NOT VALID`.
fn validate_preexisting_foreign_keys(
    session: &mut dyn TargetSession,
    layouts: &ReplicaLayout,
    plan: &mut CutoverPlan,
) -> Result<(), StepFault> {
    let server = session.server().clone();
    for key in constraints::read_foreign_keys(session)? {
        let joined_tables = [&key.child, &key.parent].map(|columns| layouts.by_target_name(&columns.table));
        let [child_layout, _] = joined_tables;
        let is_unrelated = joined_tables.iter().all(Option::is_none);
        let is_added_by_cutover =
            |child: &TableLayout| server::named_foreign_keys(&server, child).iter().any(|(_, name)| *name == key.name);
        // Replication does not write a table that an earlier cutover has handed to the application.
        let was_written = joined_tables.iter().flatten().any(|layout| !layout.is_handed_over);
        if is_unrelated || child_layout.is_some_and(is_added_by_cutover) || (key.is_valid && !was_written) {
            continue;
        }

        let description = format!("checking existing rows against the foreign key {} of {}", key.name, key.table);
        let alter_constraint =
            |verb: &str| format!("ALTER TABLE {} {verb} CONSTRAINT {}", key.table, server.quote(&key.name));
        if key.is_valid {
            // Replication bypassed the key, and VALIDATE skips a valid one. So it is added again as NOT VALID.
            plan.add_action(&description, [alter_constraint("DROP"), key.add_sql.clone()]);
        }
        plan.add_action(&description, [alter_constraint("VALIDATE")]);
    }
    Ok(())
}

impl CutoverPlan {
    /// Adds statements that the server may refuse without failing the cutover.
    fn add_action(&mut self, description: &str, statements: impl IntoIterator<Item = String>) {
        let statements = statements.into_iter().collect();
        self.actions.push(CutoverAction {
            description: description.to_owned(),
            statements,
            is_required: false,
            trial: None,
        });
    }

    fn add_required_action(&mut self, description: &str, statement: String) {
        self.actions.push(CutoverAction {
            description: description.to_owned(),
            statements: vec![statement],
            is_required: true,
            trial: None,
        });
    }

    /// Adds an optional index. A dry run uses `trial` to find out whether the server would accept it.
    fn add_index(&mut self, description: &str, statement: String, trial: IndexTrial) {
        self.actions.push(CutoverAction {
            description: description.to_owned(),
            statements: vec![statement],
            is_required: false,
            trial: Some(trial),
        });
    }

    /// Tells the user that a part of the source's schema is not created in the target.
    fn report_omission(&mut self, description: &str, reason: &str) {
        self.untranslated.push(format!("{description}: {reason}"));
    }

    pub(super) fn require_sequences_in_range(&self) -> Result<(), Error> {
        if self.sequence_range_errors.is_empty() {
            return Ok(());
        }
        let hint = "widen the range with ALTER SEQUENCE, or correct the value if --sequence has given it";
        Err(refused(self.sequence_range_errors.join("; "), hint))
    }

    pub(super) fn into_report(mut self) -> CutoverReport {
        self.untranslated.dedup();
        let statements = self.actions.into_iter().flat_map(|action| action.statements).collect();
        let Self { untranslated, notes, unset_sequences, .. } = self;
        CutoverReport { statements, untranslated, notes, unset_sequences, ..CutoverReport::default() }
    }

    /// Runs `first_step`, each action that the server accepts, and `last_steps`; in one transaction where the server
    /// can.
    pub(super) fn run(
        mut self,
        session: &mut dyn TargetSession,
        first_step: TransactionStep,
        last_steps: &[TransactionStep],
    ) -> Result<CutoverReport, StepFault> {
        let is_atomic = session.server().dialect != MYSQL && !session.server().is_libsql;
        let savepoint_step = |verb: &str| is_atomic.then(|| TransactionStep::Sql(format!("{verb}SAVEPOINT litepost")));
        let commits_each_action = !is_atomic;
        session.run(&[first_step], commits_each_action)?;

        // Only the actions that succeed are put back, for the report.
        for action in std::mem::take(&mut self.actions) {
            let steps =
                savepoint_step("").into_iter().chain(action.statements.iter().cloned().map(TransactionStep::SlowSql));
            let steps: Vec<_> = steps.chain(savepoint_step("RELEASE ")).collect();
            match session.run(&steps, commits_each_action) {
                Ok(()) => self.actions.push(action),
                Err(StepFault::Rejected { code, message, context }) if action.is_required => {
                    return Err(StepFault::Rejected {
                        code,
                        message: format!("{}: {message}", action.description),
                        context,
                    });
                }
                Err(StepFault::Rejected { message, .. }) => {
                    self.report_omission(&action.description, &message);
                    match savepoint_step("ROLLBACK TO ") {
                        Some(rollback_step) => session.run_uncommitted(&[rollback_step])?,
                        None => session.rollback()?,
                    }
                }
                Err(fault) => return Err(fault),
            }
        }

        session.run_and_commit(last_steps)?;
        Ok(self.into_report())
    }
}

impl TableCutoverPlanner<'_> {
    /// Reports the clauses of the source's `CREATE TABLE` that the target does not get.
    fn report_unsupported_clauses(&self, plan: &mut CutoverPlan) {
        let table = &self.layout.source;
        if self.create_table_tokens.windows(2).any(|pair| pair[0].is("on") && pair[1].is("conflict")) {
            plan.report_omission(
                &format!("the ON CONFLICT clauses of {}", table.name),
                "a conflict is an error in the target",
            );
        }

        let declared_foreign_keys = self.create_table_tokens.iter().filter(|token| token.is("references")).count();
        if declared_foreign_keys > table.foreign_keys.len() {
            plan.report_omission(
                &format!("some foreign keys of {}", table.name),
                "they use tables or columns that are not replicated",
            );
        }

        // Table options follow the last parenthesis.
        let mut options = self.create_table_tokens.iter().rev().take_while(|token| !token.is(")"));
        if self.server.dialect == Dialect::Sqlite && options.any(|token| token.is("strict")) {
            plan.report_omission(&format!("STRICT on {}", table.name), "the target's table takes values of any type");
        }
    }

    fn has_index_or_constraint(&self, name: &str) -> bool {
        self.layout.existing_table.as_ref().is_some_and(|existing| existing.index_and_constraint_names.contains(name))
    }

    /// The name that the source gives the constraint `keyword (…)` whose content passes `matches_content`. Django's
    /// migrations refer to constraints by these names.
    fn constraint_name(&self, keyword: &str, matches_content: impl Fn(&[Token]) -> bool) -> Option<&str> {
        (0..self.create_table_tokens.len()).find_map(|start| match &self.create_table_tokens[start..] {
            [constraint, name, kind, rest @ ..] if constraint.is("constraint") && kind.is(keyword) => {
                tokens::inside_parentheses(rest).filter(|content| matches_content(content)).and(name.name())
            }
            _ => None,
        })
    }

    /// The name that `index` gets in the target.
    fn index_name(&self, index: &Index) -> String {
        if !is_unique_constraint(index) {
            return self.server.object_name(&index.name);
        }

        let columns: Vec<&str> = index.parts.iter().filter_map(|part| part.column.as_deref()).collect();
        let declared_name = self
            .constraint_name("unique", |content| content.iter().filter_map(Token::name).eq(columns.iter().copied()));

        // SQLite lets several tables use one constraint name, but an index's name must be unique.
        let is_used_elsewhere = |name: &&str| {
            let other_objects = self.schema.objects.iter().filter(|object| object.name != self.layout.source.name);
            other_objects
                .filter(|object| object.sql.contains(*name))
                .any(|object| tokens::tokenize(&object.sql).iter().any(|token| token.name() == Some(*name)))
        };

        let default_name = format!("{}_{}_key", self.layout.name, columns.join("_"));
        self.server.object_name(declared_name.filter(|name| !is_used_elsewhere(name)).unwrap_or(&default_name))
    }
}

/// A bytewise version of a unique index that uses an application-defined collation, which the target lacks. It still
/// rejects identical values. `None` for any other index.
fn binary_collation_index(planner: &TableCutoverPlanner<'_>, index: &Index) -> Option<Index> {
    let with_binary_collation = |part: &IndexPart| match &part.collation {
        name if is_application_collation(name) => IndexPart { collation: "BINARY".to_owned(), ..part.clone() },
        _ => part.clone(),
    };
    let parts: Vec<IndexPart> = index.parts.iter().map(with_binary_collation).collect();
    let name = format!("{}_exact", planner.index_name(index));
    (index.unique && parts != index.parts).then(|| Index { name, parts, ..index.clone() })
}

/// Whether the index was declared as a UNIQUE constraint.
fn is_unique_constraint(index: &Index) -> bool {
    index.name.starts_with("sqlite_autoindex_")
}
