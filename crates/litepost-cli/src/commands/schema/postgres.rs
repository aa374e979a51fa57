//! The PostgreSQL schema as one statement, which every migration tool can run: a DO block is atomic and needs no splitting.

use litepost_postgres::schema;

use super::format::Migration;

/// The migration that installs the outbox in the schema `namespace`, or in the current one. It does nothing where the
/// outbox exists. `namespace` must need no escaping.
pub(super) fn build_migration(namespace: Option<&str>) -> Migration {
    let ddl = schema::ddl();
    let (schema_prefix, enter_schema_sql) = namespace.map_or_else(Default::default, |name| {
        let create_schema_sql =
            format!("  IF to_regnamespace('\"{name}\"') IS NULL THEN\n    CREATE SCHEMA \"{name}\";\n  END IF;\n");
        (format!("\"{name}\"."), format!("{create_schema_sql}  SET LOCAL search_path = \"{name}\";\n"))
    });

    // One statement enters the schema, runs the DDL unless the outbox exists, and restores the search path.
    let up = format!(
        "DO $litepost$\nDECLARE\n  path text := current_setting('search_path');\nBEGIN\n{enter_schema_sql}  \
         IF to_regclass(format('%I.litepost_schema', current_schema())) IS NULL THEN\n    \
         EXECUTE $litepost_script$\n{ddl}\n$litepost_script$;\n  END IF;\n  \
         PERFORM set_config('search_path', path, true);\nEND $litepost$"
    );

    // Objects are dropped in the reverse order of their creation.
    let mut down: Vec<String> = Vec::new();
    for (kind, name) in ddl.lines().rev().filter_map(parse_created_object) {
        let drop_sql = format!("DROP {kind} IF EXISTS {schema_prefix}{name} CASCADE");
        if !down.contains(&drop_sql) {
            down.push(drop_sql);
        }
    }

    // `script` is for a migration tool. `shell_script` is for psql, and is the plain DDL unless it must enter a schema.
    let script = format!("{up};");
    let shell_script = if namespace.is_some() { script.clone() } else { ddl };
    Migration { up: vec![up], down, script, shell_script, is_repeatable: true }
}

/// The kind and name of the object that `line` creates, unless it is dropped with its table.
fn parse_created_object(line: &str) -> Option<(&str, &str)> {
    let rest = line.strip_prefix("CREATE ")?;
    let (kind, rest) = rest.strip_prefix("OR REPLACE ").unwrap_or(rest).split_once(' ')?;
    let name = rest.split([' ', '(']).find(|word| word.starts_with("litepost_"))?;
    ["TABLE", "VIEW", "SEQUENCE", "FUNCTION"].contains(&kind).then_some((kind, name))
}
