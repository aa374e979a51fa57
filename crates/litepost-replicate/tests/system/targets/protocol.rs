//! The contract of `ReplicaTarget`: fencing, atomic transactions and verification.

use litepost_core::UnavailableKind;
use litepost_replicate::destination::{
    ReplicaOwner, ReplicaPosition, ReplicaSchema, ReplicaTarget, RowDifference, TargetAddress,
};
use litepost_replicate::table::{SourceRow, SourceValue};
use litepost_replicate::{Error, catalog};
use litepost_testkit::proxy::Proxy;
use litepost_testkit::until;

use super::{App, Server};

fn connect(app: &App, origin: &str) -> Box<dyn ReplicaTarget> {
    let owner = ReplicaOwner { origin: origin.into(), epoch: 1, destination: "app.replica".into() };
    let mut target = app.target.connect(&app.path, owner).unwrap();
    let tables = catalog::read(&app.db).unwrap().tables;
    target.plan(&ReplicaSchema::read(&app.db, tables, &app.options).unwrap()).unwrap();
    target
}

fn at(seq: i64) -> ReplicaPosition {
    ReplicaPosition { seq, hash: format!("h{seq}"), state: format!("it's \\ {seq}") }
}

fn row(id: i64, text: &str) -> SourceRow {
    vec![SourceValue::Integer(id), SourceValue::Text(text.into())]
}

fn write(target: &mut dyn ReplicaTarget, seq: i64) -> Result<(), UnavailableKind> {
    let done = target
        .begin(&[])
        .and_then(|()| target.upsert("fenced", &[row(seq, "")]))
        .and_then(|()| target.commit(&at(seq)));
    done.map_err(|error| match error {
        Error::Target(unavailable) => unavailable.kind,
        other => panic!("{other:?}"),
    })
}

pub(super) fn only_the_newest_connection_commits(server: &Server) {
    let app = App::new(server, "CREATE TABLE fenced (id INTEGER PRIMARY KEY, t TEXT)");
    let mut old = connect(&app, "fenced");
    assert_eq!(old.claim(1).unwrap(), None);
    old.begin(&["fenced".into()]).unwrap();
    old.commit(&at(1)).unwrap();
    let (mut new, mut beside) = (connect(&app, "fenced"), connect(&app, "fenced"));
    assert_eq!(new.claim(1 << 40).unwrap(), Some(at(1)));
    assert_eq!(write(old.as_mut(), 2), Err(UnavailableKind::Fenced));
    assert!(matches!(connect(&app, "fenced").claim(2), Err(Error::Target(why)) if why.kind == UnavailableKind::Fenced));
    beside.join().unwrap();
    assert_eq!(write(new.as_mut(), 3), Ok(()));
    assert_eq!(write(beside.as_mut(), 4), Err(UnavailableKind::Busy));
    assert_eq!(server.sql("SELECT id FROM fenced"), "3");
    assert_eq!(connect(&app, "fenced").position().unwrap(), Some(at(3)));
}

pub(super) fn a_large_transaction_is_invisible_until_its_commit(server: &Server) {
    const STATE: &str = "SELECT count(*), sum(id), min(length(t)) FROM bulk";
    let app = App::new(server, "CREATE TABLE bulk (id INTEGER PRIMARY KEY, t TEXT)");
    let mut target = connect(&app, "bulk");
    target.claim(1).unwrap();
    target.begin(&["bulk".into()]).unwrap();
    target.append("bulk", &[row(-5, "x")]).unwrap();
    target.commit(&at(1)).unwrap();
    let rows: Vec<SourceRow> = (1..=1200).map(|id| row(id, &"y".repeat(4000))).collect();
    for commits in [false, true] {
        target.begin(&["bulk".into()]).unwrap();
        target.append("bulk", &rows[..600]).unwrap();
        target.delete("bulk", &[vec![SourceValue::Integer(1)], vec![SourceValue::Text("no such key".into())]]).unwrap();
        target.upsert("bulk", &[row(2, "zz")]).unwrap();
        target.append("bulk", &rows[600..]).unwrap();
        assert_eq!(server.sql(STATE), "1|-5|1");
        if commits {
            target.commit(&at(2)).unwrap();
        }
        target = connect(&app, "bulk");
        assert_eq!(target.claim(1).unwrap(), Some(at(1 + i64::from(commits))));
    }
    assert_eq!(server.sql(STATE), "1199|720599|2");
    if server.is_sqlite() {
        assert_eq!(server.sql("SELECT name FROM sqlite_master WHERE name LIKE 'litepost_stage%'"), "");
    }
}

pub(super) fn verification_finds_every_kind_of_difference(server: &Server) {
    let app = App::new(server, "CREATE TABLE checked (id INT, t TEXT, r REAL, PRIMARY KEY (t, id))");
    let source = |id, text| [row(id, text), vec![SourceValue::Real(0.3)]].concat();
    let rows = [source(1, "a"), source(2, "a"), source(1, "b"), source(1, "c")];
    let mut target = connect(&app, "checked");
    target.claim(1).unwrap();
    target.begin(&["checked".into()]).unwrap();
    target.append("checked", &rows).unwrap();
    target.commit(&at(1)).unwrap();
    server.sql("UPDATE checked SET r = 0.30000000000000004 WHERE id = 2; UPDATE checked SET id = 9 WHERE t = 'b'");
    assert_eq!(
        target.compare("checked", &rows).unwrap(),
        [(1, RowDifference::Columns(vec!["r".into()])), (2, RowDifference::Missing)]
    );
    let mut keys = Vec::new();
    while let Some(key) = target.keys("checked", keys.last(), 1).unwrap().pop() {
        keys.push(key);
    }
    let key = |text: &str, id| vec![SourceValue::Text(text.into()), SourceValue::Integer(id)];
    assert_eq!(keys, [key("a", 1), key("a", 2), key("b", 9), key("c", 1)]);
}

/// The proxy answers keepalives, and no server timeout applies during a COPY.
#[test]
fn a_connection_lost_during_a_copy_does_not_keep_the_ledger_locked() {
    let server = Server::postgres();
    let Server::Postgres(postgres) = &server else { unreachable!() };
    let proxy = Proxy::start(postgres.port());
    let mut app = App::new(&server, "CREATE TABLE fenced (id INTEGER PRIMARY KEY, t TEXT)");
    app.target =
        TargetAddress::parse(&postgres.url().replace(&postgres.port().to_string(), &proxy.port().to_string())).unwrap();
    let mut lost = connect(&app, "fenced");
    lost.claim(1).unwrap();
    lost.begin(&["fenced".into()]).unwrap();
    lost.commit(&at(1)).unwrap();
    proxy.lose_after(100_000);
    let copy = std::thread::spawn(move || {
        let rows: Vec<SourceRow> = (1..=500).map(|id| row(id, &"y".repeat(1_000))).collect();
        lost.begin(&["fenced".into()]).and_then(|()| lost.append("fenced", &rows)).and_then(|()| lost.commit(&at(2)))
    });
    let copying = "SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'COPY%' AND wait_event = 'ClientRead'";
    until("the connection is lost", || proxy.cuts() == 1 && server.sql(copying) == "1");
    let mut new = connect(&app, "fenced");
    assert_eq!(new.claim(1).unwrap(), Some(at(1)));
    assert_eq!(write(new.as_mut(), 3), Ok(()));
    proxy.cut();
    assert!(copy.join().unwrap().is_err());
}

#[test]
fn an_address_shows_no_secret() {
    for (text, shown) in [
        ("postgresql://u:s3cret@db.invalid/shop?schema=copy", "postgres://db.invalid:5432/shop?schema=copy"),
        ("mysql://u:s3cret@db.invalid/shop", "mysql://db.invalid:3306/shop"),
        ("libsql://db.invalid?authToken=s3cret", "https://db.invalid"),
    ] {
        assert_eq!(format!("{0} {0:?}", TargetAddress::parse(text).unwrap()), format!("{shown} {shown}"));
    }
    for text in
        ["postgress://u:s3cret@db.invalid/shop", "oracle:u/s3cret@db.invalid", "mysql://u:s3cret@db.invalid", ""]
    {
        assert!(!format!("{:?}", TargetAddress::parse(text).unwrap_err()).contains("s3cret"), "{text}");
    }
}

#[test]
fn a_sqlite_target_is_not_the_source_and_is_not_created_by_a_plan() {
    let server = Server::sqlite();
    let mut app = App::new(&server, "CREATE TABLE t (id INTEGER PRIMARY KEY)");
    assert_eq!(app.replication().plan().unwrap().statements.len(), 1);
    assert!(!std::path::Path::new(&app.target.identity()).exists());
    let link = app.path.with_file_name("link.db");
    std::fs::hard_link(&app.path, &link).unwrap();
    for path in [link, app.path.with_file_name("app.db-wal")] {
        app.target = TargetAddress::parse(path.to_str().unwrap()).unwrap();
        assert!(app.replication().plan().unwrap_err().to_string().contains("the source itself"));
    }
}
