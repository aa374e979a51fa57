//! One outbox of a site, and the ways to give it an incident.

use std::path::PathBuf;

use serde_json::json;

use super::Site;

/// The key of every tenant's events. A shell or a parser would misread it without quotes.
pub(super) const KEY: &str = "-it's `a`b --database $HOME";

pub(crate) struct Tenant<'a> {
    pub(crate) site: &'a Site<'a>,
    /// `None` in PostgreSQL.
    pub(crate) file: Option<&'a str>,
    /// The topic of its statements.
    pub(crate) table: &'a str,
    /// The tens of its rows, in the table that all tenants share.
    pub(crate) id: i64,
}

impl Tenant<'_> {
    fn with_database<T>(&self, arguments: &[&str], run: impl FnOnce(&[&str]) -> T) -> T {
        let flag = self.file.map(|file| format!("--database={file}"));
        run(&[arguments, flag.as_deref().as_slice()].concat())
    }

    pub(super) fn good(&self, arguments: &[&str]) {
        self.with_database(arguments, |arguments| self.site.good(arguments));
    }

    pub(super) fn output(&self, arguments: &[&str]) -> String {
        self.with_database(arguments, |arguments| self.site.output(arguments))
    }

    fn path(&self) -> PathBuf {
        self.site.project.path(self.file.unwrap())
    }

    pub(super) fn insert(&self, row: i64) {
        let number = self.id * 10 + row;
        let sql = format!("INSERT INTO t VALUES (iif({number} IN (SELECT n FROM rejected), 0, {number}))");
        let payload = json!({ "sql": sql }).to_string();
        self.good(&["enqueue", "--topic", self.table, &format!("--key={KEY}"), "--type", "sql", "--payload", &payload]);
    }

    /// The destination rejects this row until its table `rejected` is emptied.
    pub(super) fn insert_rejected(&self, row: i64) {
        self.site.in_target(&format!("INSERT INTO rejected VALUES ({})", self.id * 10 + row));
        self.insert(row);
    }

    /// Its delivered rows, in the order of their arrival.
    pub(super) fn rows(&self) -> Vec<i64> {
        let sql = format!("SELECT n % 10 FROM t WHERE n / 10 = {} ORDER BY rowid", self.id);
        self.site.project.column("target/copy.db", &sql)
    }

    /// Its delivered rows, and the length of its audit log, which every operation extends.
    pub(super) fn state(&self) -> (Vec<i64>, i64) {
        (self.rows(), self.site.project.column(self.file.unwrap(), "SELECT count(*) FROM litepost_audit")[0])
    }

    /// Pauses `scope` before row 2.
    pub(super) fn pause(&self, scope: &[&str]) {
        self.good(&[&["pause", "shop.copy"], scope].concat());
        self.insert(2);
    }

    pub(super) fn replace_with_copy(&self) {
        let copy = self.site.project.path("copy");
        self.site.project.database(self.file.unwrap()).execute("VACUUM INTO ?", [copy.to_str()]).unwrap();
        std::fs::rename(copy, self.path()).unwrap();
    }

    /// Delivers `row`, and then overwrites the outbox with its earlier content.
    pub(super) fn restore_after_delivering(&self, row: i64) {
        let checkpoint = || self.site.project.execute(self.file.unwrap(), "PRAGMA wal_checkpoint(TRUNCATE)");
        checkpoint();
        let backup = std::fs::read(self.path()).unwrap();

        self.insert(row);
        self.site.output(&["run", "--until-idle"]);
        checkpoint();
        std::fs::write(self.path(), backup).unwrap();
    }

    pub(super) fn delete_event(&self, seq: i64) {
        let outbox = self.site.project.database(self.file.unwrap());
        outbox.set_db_config(rusqlite::config::DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, false).unwrap();
        outbox.execute("DELETE FROM litepost_outbox WHERE seq = ?", [seq]).unwrap();
    }
}
