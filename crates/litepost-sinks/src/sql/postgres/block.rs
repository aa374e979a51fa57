//! Runs many small statements in one anonymous PL/pgSQL block.
//!
//! Called by the session. A statement that is sent alone is parsed, planned and answered separately, which takes several times
//! longer than executing it. A `DO` block plans each text once and leaves nothing in the session. Invariants: values reach the
//! block as bind parameters of a cursor, never as SQL; they are read by the input functions of the types that the server has
//! inferred; when a block fails, its statements are sent one by one to find the cause.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::sync::Arc;

use litepost_sql::dialect::StatementKind;

use super::describe::DescribedStatement;
use super::transaction::{INPUT, QueryMessage, QueryPurpose, literal};
use super::types::EncodedValue;

/// A text is put into blocks when a batch has this many statements with it.
const USES_MIN: usize = 4;
/// Fewer consecutive statements do not repay the cost of compiling a block.
const STATEMENTS_MIN: usize = 16;
/// A statement with more bytes of values is sent alone.
const STATEMENT_BYTES_MAX: usize = 32 * 1_024;
/// A block ends once it has this many bytes of values.
const BLOCK_BYTES_MAX: usize = 1_024 * 1_024;

/// A statement with its encoded values.
pub(super) type BoundStatement = (Arc<DescribedStatement>, Vec<EncodedValue>);

/// The statements as messages, in the same order. Small neighbours with frequent texts are combined into `DO` blocks.
pub(super) fn combine_into_blocks(statements: Vec<BoundStatement>) -> Vec<QueryMessage> {
    // Statements with the same text share one description, so its address identifies the text.
    let mut use_counts: HashMap<usize, usize> = HashMap::new();
    for (described, _) in &statements {
        *use_counts.entry(Arc::as_ptr(described).addr()).or_default() += 1;
    }

    let mut messages = Vec::new();
    let mut pending_block = Vec::new();
    let mut pending_bytes = 0;
    for (index, (described, values)) in statements.into_iter().enumerate() {
        let bytes: usize = values.iter().map(EncodedValue::len).sum();
        let is_frequent = use_counts[&Arc::as_ptr(&described).addr()] >= USES_MIN;
        let joins_block = is_frequent && bytes <= STATEMENT_BYTES_MAX && can_run_in_block(&described);

        if !joins_block || pending_bytes > BLOCK_BYTES_MAX {
            flush_block(&mut pending_block, &mut messages);
            pending_bytes = 0;
        }
        if joins_block {
            pending_bytes += bytes;
            pending_block.push((index, (described, values)));
        } else {
            messages.push(QueryMessage::step(index, &described, values));
        }
    }

    flush_block(&mut pending_block, &mut messages);
    messages
}

/// Whether the statement means the same in PL/pgSQL.
fn can_run_in_block(described: &DescribedStatement) -> bool {
    // PL/pgSQL declares a variable `found`, so the statement must not use that name.
    matches!(described.outline.verb, StatementKind::Write | StatementKind::Query)
        && !described.outline.names_found
        && described.parameters.iter().all(|parameter| parameter.declaration.is_some())
}

/// Moves the pending statements to `messages`: as one block, or one by one if they are too few to repay compiling it.
fn flush_block(pending_block: &mut Vec<(usize, BoundStatement)>, messages: &mut Vec<QueryMessage>) {
    if pending_block.len() < STATEMENTS_MIN {
        messages.extend(
            pending_block.drain(..).map(|(index, (described, values))| QueryMessage::step(index, &described, values)),
        );
        return;
    }

    // The block has a branch for each distinct text. Its input is each statement's branch, followed by its values.
    let mut distinct_statements: Vec<Arc<DescribedStatement>> = Vec::new();
    let mut input = Vec::new();
    for (_, (described, values)) in pending_block.drain(..) {
        let branch = distinct_statements.iter().position(|other| Arc::ptr_eq(other, &described)).unwrap_or_else(|| {
            distinct_statements.push(described);
            distinct_statements.len() - 1
        });
        input.push(Some(branch.to_string()));
        input.extend(values.into_iter().map(EncodedValue::into_text));
    }
    messages.extend(QueryMessage::block(block_sql(&distinct_statements), input, QueryPurpose::Block));
}

/// The block. Its input is, for each statement, the index of its text and then its values. Variable names contain a space, and
/// a column takes precedence over them.
fn block_sql(distinct_statements: &[Arc<DescribedStatement>]) -> String {
    const VALUES: &str = "\"litepost values\"";
    const INDEX_VARIABLE: &str = "\"litepost at\"";

    let mut branches = String::new();
    // Each branch declares its parameters, runs its statement and moves past its input.
    // Writing into a String cannot fail.
    for (branch, described) in distinct_statements.iter().enumerate() {
        let _ = writeln!(branches, "WHEN '{branch}' THEN DECLARE");
        for (number, parameter) in (1..).zip(&described.parameters) {
            let type_name = parameter.declaration.as_deref().unwrap_or_default();
            let _ = writeln!(branches, "\"${number}\" {type_name} := {VALUES}[{INDEX_VARIABLE} + {number}];");
        }

        // An empty loop discards any rows.
        let (loop_start, loop_end) =
            if described.outline.returns_rows { ("FOR \"litepost row\" IN ", "LOOP END LOOP") } else { ("", "") };
        let input_count = described.parameters.len() + 1;
        let _ = writeln!(
            branches,
            "BEGIN {loop_start}{}\n{loop_end}; {INDEX_VARIABLE} := {INDEX_VARIABLE} + {input_count}; END;",
            described.sql
        );
    }

    // The input arrives as one array, through the cursor named `INPUT`.
    let body = format!(
        "#variable_conflict use_column\n\
         DECLARE \"{INPUT}\" refcursor := '{INPUT}'; {VALUES} text[]; {INDEX_VARIABLE} int4 := 1; \"litepost row\" record;\n\
         BEGIN FETCH \"{INPUT}\" INTO {VALUES}; CLOSE \"{INPUT}\";\n\
         WHILE {INDEX_VARIABLE} <= pg_catalog.cardinality({VALUES}) LOOP CASE {VALUES}[{INDEX_VARIABLE}]\n{branches}END CASE; END LOOP; END"
    );
    format!("DO {}", literal(&body))
}
