//! The same scenarios on every kind of target. Results are read with the server's own client, not through litepost.

mod cutover;
mod histories;
mod keyless;
mod own_schema;
mod owners;
mod protocol;
mod tables;
mod time_units;
mod time_zones;
mod values;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;

use litepost_replicate::destination::TargetAddress;
use litepost_replicate::{Error, Replication, ReplicationOptions};
use litepost_testkit::hrana::{HranaOptions, HranaServer};
use litepost_testkit::servers::{MariaDb, Postgres};
use rusqlite::Connection;
use rusqlite::types::ValueRef;
use tempfile::TempDir;

type Scenario = fn(&Server);

const EXACT: &[Scenario] = &[
    values::extreme_values_arrive_exactly,
    values::an_unfit_value_stops_replication_until_it_is_fixed,
    values::keys_stay_distinct,
    values::overrides_choose_the_type,
    values::large_values_and_wide_tables,
    time_units::julian_days_and_compact_times_are_converted,
    tables::unusual_names_work,
    tables::foreign_tables_need_permission,
    tables::an_empty_table_keeps_its_constraints,
    tables::rows_evicted_unseen_are_deleted,
    tables::schema_changes_follow_and_drop_nothing,
    owners::a_source_that_has_lost_a_table_stops_writing_it,
    owners::an_original_stops_once_its_adopted_copy_has_the_table,
    owners::excluded_values_are_named_until_they_are_removed,
    keyless::keys_with_a_collation_of_the_application,
    keyless::in_new_tables,
    keyless::in_the_applications_tables,
    protocol::only_the_newest_connection_commits,
    protocol::a_large_transaction_is_invisible_until_its_commit,
    protocol::verification_finds_every_kind_of_difference,
    cutover::the_application_can_take_over,
    cutover::long_text_keeps_its_defaults_and_uniqueness,
    cutover::defaults_are_kept_and_dropped_data_is_named,
    cutover::rows_without_a_parent_are_reported,
    cutover::the_dry_run_names_the_indexes_that_fail,
];
const POSTGRES_ONLY: &[Scenario] = &[
    cutover::rails_gets_serial_keys,
    cutover::django_gets_its_types_and_constraints,
    cutover::a_migration_of_only_the_source_is_noticed,
    time_zones::local_times_keep_their_meaning,
    time_zones::local_times_in_keys_and_arrays,
    time_zones::times_as_go_prints_them,
    time_units::a_recognised_form_gets_only_its_own_advice,
    time_units::times_are_sampled_again_only_after_a_value_has_not_fitted,
    time_units::late_times_get_a_warning,
    time_units::the_minutes_of_a_busy_table_are_recognised,
    time_units::never_in_another_unit_than_the_fixed_one_gets_a_warning,
    time_units::mixed_units_are_named,
    time_units::never_stays_never_beside_any_unix_unit,
    time_units::a_key_takes_only_unix_units,
    time_units::a_type_without_times_refuses_the_unit,
    time_units::the_time_zone_applies_to_compact_times_only,
];
const MYSQL_ONLY: &[Scenario] = &[
    values::mysql_gets_no_value_that_it_might_alter,
    time_zones::local_times_keep_their_meaning,
    time_units::a_recognised_form_gets_only_its_own_advice,
];
const RANDOM: &[Scenario] = &[histories::random_histories_end_equal];

enum Server {
    Postgres(Postgres),
    MySql(MariaDb),
    Sqlite(TempDir),
    Libsql(HranaServer, TempDir),
}

impl Server {
    fn sqlite() -> Self {
        Self::Sqlite(tempfile::tempdir().unwrap())
    }

    fn libsql() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let options = HranaOptions { token: Some("s3cret".into()), ..HranaOptions::default() };
        Self::Libsql(HranaServer::start(&folder.path().join("target.db"), options), folder)
    }

    /// With defaults that would change values if litepost relied on them.
    fn postgres() -> Self {
        let settings = ["TimeZone=Asia/Tokyo", "extra_float_digits=0", "standard_conforming_strings=off"];
        Self::Postgres(Postgres::start_with(&settings))
    }

    fn mariadb() -> Self {
        let server = MariaDb::start();
        let more = if server.is_mysql() { "" } else { ",EMPTY_STRING_IS_NULL" };
        server.sql(&format!("SET GLOBAL sql_mode = 'NO_BACKSLASH_ESCAPES{more}', time_zone = '+09:00'"));
        Self::MySql(server)
    }

    fn address(&self) -> TargetAddress {
        let text = match self {
            Self::Postgres(server) => server.url(),
            Self::MySql(server) => server.url(),
            Self::Sqlite(folder) => folder.path().join("target.db").display().to_string(),
            Self::Libsql(server, _) => format!("{}?authToken=s3cret", server.url()),
        };
        TargetAddress::parse(&text).unwrap()
    }

    /// The rows of the last statement, with `|` between values and nothing for NULL.
    fn sql(&self, sql: &str) -> String {
        match self {
            Self::Postgres(server) => server.psql(&format!("SET extra_float_digits = 3; SET TimeZone = 'UTC'; {sql}")),
            Self::MySql(server) => {
                let rows = server.sql(&format!("SET sql_mode = 'ANSI_QUOTES,STRICT_ALL_TABLES'; {sql}"));
                rows.replace('\t', "|").replace("NULL", "")
            }
            Self::Sqlite(folder) | Self::Libsql(_, folder) => {
                let db = Connection::open(folder.path().join("target.db")).unwrap();
                db.execute_batch("PRAGMA foreign_keys = ON").unwrap();
                if sql.starts_with("SELECT") {
                    rows(&db, sql)
                } else {
                    db.execute_batch(sql).map(|()| String::new()).unwrap()
                }
            }
        }
    }

    fn refuses(&self, sql: &str) -> bool {
        catch_unwind(AssertUnwindSafe(|| self.sql(sql))).is_err()
    }

    /// An expression for a text or BLOB column's bytes.
    fn hex(&self, column: &str, is_text: bool) -> String {
        match self {
            Self::Postgres(_) if is_text => format!("encode(convert_to({column}, 'UTF8'), 'hex')"),
            Self::Postgres(_) => format!("encode({column}, 'hex')"),
            _ => format!("lower(hex({column}))"),
        }
    }

    fn is_postgres(&self) -> bool {
        matches!(self, Self::Postgres(_))
    }

    fn is_mysql(&self) -> bool {
        matches!(self, Self::MySql(_))
    }

    fn is_sqlite(&self) -> bool {
        !self.is_postgres() && !self.is_mysql()
    }

    /// Runs all scenarios, even after one has failed.
    fn run(&self, scenarios: &[Scenario]) {
        let fails = |at: &usize| catch_unwind(AssertUnwindSafe(|| scenarios[*at](self))).is_err();
        assert_eq!((0..scenarios.len()).filter(fails).collect::<Vec<_>>(), [0_usize; 0], "these scenarios failed");
    }
}

fn rows(db: &Connection, sql: &str) -> String {
    let mut statement = db.prepare(sql).unwrap();
    let width = statement.column_count();
    let field = |value: ValueRef<'_>| match value {
        ValueRef::Null => String::new(),
        ValueRef::Integer(number) => number.to_string(),
        ValueRef::Real(number) => format!("{number:?}"),
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => String::from_utf8_lossy(bytes).into_owned(),
    };
    let rows = statement
        .query_map([], |row| Ok((0..width).map(|at| field(row.get_ref_unwrap(at))).collect::<Vec<_>>().join("|")));
    rows.unwrap().map(Result::unwrap).collect::<Vec<_>>().join("\n")
}

/// An application's database and its replica.
struct App {
    db: Connection,
    path: PathBuf,
    target: TargetAddress,
    options: ReplicationOptions,
    _folder: TempDir,
}

impl App {
    fn new(server: &Server, sql: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("app.db");
        let db = Connection::open(&path).unwrap();
        db.execute_batch("PRAGMA journal_mode = WAL; PRAGMA synchronous = OFF; PRAGMA foreign_keys = OFF").unwrap();
        db.execute_batch(sql).unwrap();
        Self { db, path, target: server.address(), options: ReplicationOptions::default(), _folder: folder }
    }

    fn replication(&self) -> Replication {
        Replication::new(&self.path, "app.replica", self.target.clone(), self.options.clone())
    }

    fn try_sync(&self, sql: &str) -> Result<(), Error> {
        self.db.execute_batch(sql).unwrap();
        self.replication().replicator()?.catch_up()
    }

    /// Runs `sql` in the source and replicates it.
    #[track_caller]
    fn sync(&self, sql: &str) {
        self.try_sync(sql).unwrap();
    }

    #[track_caller]
    fn assert_verified(&self) {
        let comparison = self.replication().verify().unwrap();
        assert!(comparison.is_equal() && !comparison.tables.is_empty(), "{comparison:?}");
    }

    /// The table, key and column at which replication stops after `sql`.
    #[track_caller]
    fn unfit(&self, sql: &str) -> String {
        match self.try_sync(sql) {
            Err(Error::Unfit { table, key, column, .. }) => format!("{table} {key} {column}"),
            other => panic!("after {sql}: {other:?}"),
        }
    }

    #[track_caller]
    fn refusal(&self, sql: &str) -> String {
        match self.try_sync(sql) {
            Err(Error::Refused { message, .. }) => message,
            other => panic!("after {sql}: {other:?}"),
        }
    }
}

#[test]
fn postgres_holds_an_exact_replica() {
    Server::postgres().run(&[EXACT, POSTGRES_ONLY].concat());
}

#[test]
fn the_owner_loads_the_schema_of_an_application() {
    Server::postgres().run(own_schema::SCENARIOS);
}

#[test]
fn mariadb_holds_an_exact_replica() {
    Server::mariadb().run(&[EXACT, MYSQL_ONLY].concat());
}

#[test]
fn mysql_holds_an_exact_replica_although_it_requires_primary_keys() {
    let server = MariaDb::start_mysql();
    server.sql("SET GLOBAL sql_require_primary_key = ON");
    Server::MySql(server).run(&[
        values::keys_stay_distinct,
        values::numbers_and_text_that_look_alike_stay_apart,
        tables::schema_changes_follow_and_drop_nothing,
        owners::a_source_that_has_lost_a_table_stops_writing_it,
        keyless::on_a_server_that_requires_keys,
        cutover::the_application_can_take_over,
        cutover::the_dry_run_names_the_indexes_that_fail,
    ]);
}

#[test]
fn sqlite_holds_an_exact_replica() {
    Server::sqlite().run(EXACT);
}

#[test]
fn libsql_holds_an_exact_replica() {
    Server::libsql().run(EXACT);
}

#[test]
fn libsql_is_never_read_from_a_server_replica_that_is_behind() {
    let server = Server::libsql();
    if let Server::Libsql(hrana, _) = &server {
        hrana.stop_replicating();
    }
    server.run(&[protocol::verification_finds_every_kind_of_difference]);
}

#[test]
fn random_histories_end_equal_in_postgres() {
    Server::postgres().run(RANDOM);
}

#[test]
fn random_histories_end_equal_behind_a_pooler() {
    Server::Postgres(Postgres::start_pooled()).run(&[
        histories::random_histories_end_equal,
        protocol::a_large_transaction_is_invisible_until_its_commit,
        tables::an_empty_table_keeps_its_constraints,
        cutover::the_application_can_take_over,
    ]);
}

#[test]
fn random_histories_end_equal_in_mariadb() {
    Server::mariadb().run(RANDOM);
}

#[test]
fn random_histories_end_equal_in_sqlite() {
    Server::sqlite().run(RANDOM);
}

#[test]
fn random_histories_end_equal_in_libsql() {
    Server::libsql().run(RANDOM);
}
