//! The schema as a migration file for each supported tool.
//!
//! Invariant: every format runs the same statements, and none of them begins or commits the tool's transaction.

use clap::ValueEnum;
use litepost::schema;

/// A migration tool's file format.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum MigrationFormat {
    /// A SQL script that runs inside or outside a transaction
    Sql,
    /// A JSON array of single statements
    Json,
    /// The contents of a custom Drizzle migration
    Drizzle,
    /// A Prisma migration.sql
    Prisma,
    /// A Knex migration (CommonJS)
    #[allow(clippy::doc_markdown, reason = "this is help text")]
    Knex,
    /// A Rails migration, to be saved as `VERSION_install_litepost.rb`
    Rails,
    /// A Laravel migration
    Laravel,
    /// A goose SQL migration
    Goose,
}

const KNEX: &str = "\
const statements = {up};

exports.up = async function (knex) {
{guard}  for (const statement of statements) await knex.raw(statement);
};

exports.down = async function (knex) {
{down}};";

const RAILS: &str = "\
class InstallLitepost < ActiveRecord::Migration[6.1]
  def up
{guard}{up}  end

  def down
{down}  end
end";

const LARAVEL: &str = r"<?php

use Illuminate\Database\Migrations\Migration;
use Illuminate\Support\Facades\DB;
use Illuminate\Support\Facades\Schema;

return new class extends Migration
{
    public function up(): void
    {
{guard}        DB::transaction(function () {{up}        });
    }

    public function down(): void
    {
{down}    }
};";

/// The installation of an outbox, for any tool.
pub(super) struct Migration {
    /// Single statements.
    pub(super) up: Vec<String>,
    /// Single statements that undo them.
    pub(super) down: Vec<String>,
    /// `up` as a script for a tool's transaction.
    pub(super) script: String,
    /// `up` as a script for the database's shell.
    pub(super) shell_script: String,
    /// Whether `up` does nothing where the outbox exists. Otherwise the tool has to check.
    pub(super) is_repeatable: bool,
}

impl Migration {
    pub(super) fn sqlite() -> Self {
        let up: Vec<String> = schema::statements().iter().map(ToString::to_string).collect();
        let tables = up.iter().filter_map(|sql| sql.strip_prefix("CREATE TABLE ")?.split(' ').next());
        let down = tables.map(|table| format!("DROP TABLE IF EXISTS {table}")).collect();
        let script = schema::ddl();
        let shell_script = format!("SAVEPOINT litepost;\n\n{script}\nRELEASE litepost;");
        Self { up, down, script, shell_script, is_repeatable: false }
    }
}

impl MigrationFormat {
    /// The whole file.
    pub(super) fn render(self, migration: &Migration) -> String {
        let statements = &migration.up;
        let up = |wrap: &dyn Fn(&str) -> String| statements.iter().map(|sql| wrap(sql)).collect::<String>();
        let down = |before: &str, after: &str| {
            let quoted = |sql: &String| if before.ends_with('"') { sql.replace('"', "\\\"") } else { sql.clone() };
            migration.down.iter().map(|sql| [before, &quoted(sql), after, "\n"].concat()).collect::<String>()
        };
        let guard = if migration.is_repeatable { "" } else { self.guard() };
        let fill = |template: &str, up: String, down: String| {
            template.replace("{guard}", guard).replace("{down}", &down).replace("{up}", &up)
        };
        let json = || format!("{:#}", serde_json::json!(statements));
        match self {
            Self::Sql => migration.shell_script.clone(),
            Self::Json => json(),
            Self::Drizzle => statements.join(";\n--> statement-breakpoint\n") + ";",
            Self::Prisma => migration.script.clone(),
            // Knex takes a question mark for a placeholder unless it is escaped, which only PostgreSQL's SQL needs.
            Self::Knex => fill(KNEX, json().replace('?', "\\\\?"), down("  await knex.raw(\"", "\");")),
            Self::Rails => fill(
                RAILS,
                up(&|sql| format!("\n    execute <<~'SQL'\n{}    SQL\n", indent(sql, "      "))),
                down("    execute \"", "\""),
            ),
            Self::Laravel => fill(
                LARAVEL,
                up(&|sql| {
                    let margin = " ".repeat(16);
                    format!("\n            DB::unprepared(<<<'SQL'\n{}{margin}SQL);\n", indent(sql, &margin))
                }),
                down("        DB::unprepared('", "');"),
            ),
            Self::Goose => fill(
                "-- +goose Up\n{up}-- +goose Down\n{down}",
                up(&|sql| format!("-- +goose StatementBegin\n{sql};\n-- +goose StatementEnd\n\n")),
                down("", ";"),
            ),
        }
    }

    /// The code that ends the migration if the outbox exists.
    fn guard(self) -> &'static str {
        match self {
            Self::Knex => "  if (await knex.schema.hasTable(\"litepost_schema\")) return;\n",
            Self::Rails => "    return if table_exists?(\"litepost_schema\")\n",
            Self::Laravel => "        if (Schema::hasTable('litepost_schema')) {\n            return;\n        }\n",
            _ => "",
        }
    }
}

fn indent(sql: &str, margin: &str) -> String {
    sql.lines().flat_map(|line| [margin, line, "\n"]).collect()
}
