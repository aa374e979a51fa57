//! The schema as a migration file for each supported tool.
//!
//! Invariant: every format runs the same statements, and none of them begins or commits the tool's transaction.

use clap::ValueEnum;
use litepost::schema;

/// A migration tool's file format.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum Format {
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
  if (await knex.schema.hasTable(\"litepost_schema\")) return;
  for (const statement of statements) await knex.raw(statement);
};

exports.down = async function (knex) {
{down}};";

const RAILS: &str = "\
class InstallLitepost < ActiveRecord::Migration[6.1]
  def up
    return if table_exists?(\"litepost_schema\")
{up}  end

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
        if (Schema::hasTable('litepost_schema')) {
            return;
        }
        DB::transaction(function () {{up}        });
    }

    public function down(): void
    {
{down}    }
};";

impl Format {
    /// The whole file.
    pub(super) fn render(self) -> String {
        let statements = schema::statements();
        let up = |wrap: &dyn Fn(&str) -> String| statements.iter().map(|sql| wrap(sql)).collect::<String>();
        let down = |before: &str, after: &str| {
            let tables = statements.iter().filter_map(|sql| sql.strip_prefix("CREATE TABLE ")?.split(' ').next());
            tables.flat_map(|table| [before, "DROP TABLE IF EXISTS ", table, after, "\n"]).collect::<String>()
        };
        let fill = |template: &str, up: String, down: String| template.replace("{down}", &down).replace("{up}", &up);
        let json = || format!("{:#}", serde_json::json!(statements));
        match self {
            Self::Sql => format!("SAVEPOINT litepost;\n\n{}\nRELEASE litepost;", schema::ddl()),
            Self::Json => json(),
            Self::Drizzle => statements.join(";\n--> statement-breakpoint\n") + ";",
            Self::Prisma => schema::ddl(),
            Self::Knex => fill(KNEX, json(), down("  await knex.raw(\"", "\");")),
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
}

fn indent(sql: &str, margin: &str) -> String {
    sql.lines().flat_map(|line| [margin, line, "\n"]).collect()
}
