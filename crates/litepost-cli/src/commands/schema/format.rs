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

const KNEX_TEMPLATE: &str = "\
const statements = {up};

exports.up = async function (knex) {
{guard}  for (const statement of statements) await knex.raw(statement);
};

exports.down = async function (knex) {
{down}};";

const RAILS_TEMPLATE: &str = "\
class InstallLitepost < ActiveRecord::Migration[6.1]
  def up
{guard}{up}  end

  def down
{down}  end
end";

const LARAVEL_TEMPLATE: &str = r"<?php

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
    /// The migration that installs the SQLite schema. It is undone by dropping each table that it creates.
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
    /// The whole migration file in this format.
    pub(super) fn render(self, migration: &Migration) -> String {
        let statements = &migration.up;
        let render_up = |wrap: &dyn Fn(&str) -> String| statements.iter().map(|sql| wrap(sql)).collect::<String>();
        let render_down = |prefix: &str, suffix: &str| {
            let escape_quotes =
                |sql: &String| if prefix.ends_with('"') { sql.replace('"', "\\\"") } else { sql.clone() };
            migration.down.iter().map(|sql| [prefix, &escape_quotes(sql), suffix, "\n"].concat()).collect::<String>()
        };

        let guard = if migration.is_repeatable { "" } else { self.existence_guard() };
        let fill_template = |template: &str, up: String, down: String| {
            template.replace("{guard}", guard).replace("{down}", &down).replace("{up}", &up)
        };
        let render_json = || format!("{:#}", serde_json::json!(statements));

        match self {
            Self::Sql => migration.shell_script.clone(),
            Self::Json => render_json(),
            Self::Drizzle => statements.join(";\n--> statement-breakpoint\n") + ";",
            Self::Prisma => migration.script.clone(),
            // Knex takes a question mark for a placeholder unless it is escaped, which only PostgreSQL's SQL needs.
            Self::Knex => fill_template(
                KNEX_TEMPLATE,
                render_json().replace('?', "\\\\?"),
                render_down("  await knex.raw(\"", "\");"),
            ),
            Self::Rails => fill_template(
                RAILS_TEMPLATE,
                render_up(&|sql| format!("\n    execute <<~'SQL'\n{}    SQL\n", indent_lines(sql, "      "))),
                render_down("    execute \"", "\""),
            ),
            Self::Laravel => fill_template(
                LARAVEL_TEMPLATE,
                render_up(&|sql| {
                    let margin = " ".repeat(16);
                    format!("\n            DB::unprepared(<<<'SQL'\n{}{margin}SQL);\n", indent_lines(sql, &margin))
                }),
                render_down("        DB::unprepared('", "');"),
            ),
            Self::Goose => fill_template(
                "-- +goose Up\n{up}-- +goose Down\n{down}",
                render_up(&|sql| format!("-- +goose StatementBegin\n{sql};\n-- +goose StatementEnd\n\n")),
                render_down("", ";"),
            ),
        }
    }

    /// The code that ends the migration if the outbox exists.
    fn existence_guard(self) -> &'static str {
        match self {
            Self::Knex => "  if (await knex.schema.hasTable(\"litepost_schema\")) return;\n",
            Self::Rails => "    return if table_exists?(\"litepost_schema\")\n",
            Self::Laravel => "        if (Schema::hasTable('litepost_schema')) {\n            return;\n        }\n",
            _ => "",
        }
    }
}

fn indent_lines(sql: &str, margin: &str) -> String {
    sql.lines().flat_map(|line| [margin, line, "\n"]).collect()
}
