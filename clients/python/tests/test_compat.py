"""sqloutbox's producer side on litepost files."""

from __future__ import annotations

import copy
import dataclasses
import http.server
import importlib
import inspect
import json
import logging
import os
import pickle
import re
import sqlite3
import subprocess
import sys
import threading
from importlib import metadata
from pathlib import Path

import pytest
from conftest import log

import litepost.compat as sqloutbox


@pytest.fixture(autouse=True)
def fresh(monkeypatch):
    # load_config_toml adds variables to the environment.
    monkeypatch.setattr(os, "environ", dict(os.environ))
    yield
    sqloutbox.clear_registry()


def producer(db_dir, **settings):
    class Shop(sqloutbox.SQLMiddleware):
        def __init__(self):
            self._config = sqloutbox.OutboxConfig(db_dir=db_dir, **settings)

    return Shop()


def test_push_writes_a_statement_event_into_the_tables_file(tmp_path):
    shop = producer(tmp_path / "data" / "myapp")
    shop._push("orders", "INSERT INTO orders (id, amount) VALUES (?, ?)", [42, 99.99])
    shop._push_many("orders", [("X ?", [b"a"]), ("Y", [])])
    file = tmp_path / "data" / "myapp" / "orders.db"
    assert log(file, "seq, topic, type, source, key, payload") == [
        (1, "orders", "sql", "Shop", None, '{"sql":"INSERT INTO orders (id, amount) VALUES (?, ?)","args":[42,99.99]}'),
        (2, "orders", "sql", "Shop", None, '{"sql":"X ?","args":[{"$blob":"YQ=="}]}'),
        (3, "orders", "sql", "Shop", None, '{"sql":"Y","args":[]}'),
    ]
    assert shop._outbox("orders") is producer(tmp_path / "data" / "myapp")._outbox("orders")
    assert shop._outbox("orders").pending_count() == 3


def test_what_sqloutbox_dropped_or_stored_wrong_is_raised(tmp_path):
    shop = producer(tmp_path)
    for args, error in (([2**70], OverflowError), (["\ud800"], ValueError), ("ab", TypeError), ([object()], TypeError)):
        with pytest.raises(error):
            shop._push("t", "X ?", args)
        with pytest.raises(error):
            shop._push_many("t", [("X ?", [1]), ("X ?", args)])
    assert log(tmp_path / "t.db") == []


@pytest.mark.parametrize("table", ["../t", "a/b", "a\\b", "", ".hidden", "a\0b", " t", "..", 5, "\ud800"])
def test_a_table_cannot_leave_its_folder(tmp_path, table):
    inner = tmp_path / "inner"
    with pytest.raises((ValueError, TypeError)):
        producer(inner)._push(table, "X", [])
    assert list(tmp_path.rglob("*.db")) == []


def test_max_pending_holds_on_every_way_in(tmp_path):
    shop = producer(tmp_path, max_pending=2)
    shop._push("t", "X", [])
    with pytest.raises(sqloutbox.QueueFullError):
        shop._push_many("t", [("X", []), ("X", [])])
    shop._push("t", "X", [])
    with pytest.raises(sqloutbox.QueueFullError, match="max_pending=2") as caught:
        shop._push("t", "X", [])
    assert (caught.value.namespace, caught.value.max_pending) == ("t", 2)
    assert isinstance(caught.value, sqloutbox.SqloutboxError)
    with pytest.raises(sqloutbox.QueueFullError):
        shop._outbox("t").enqueue("X", b"[]")
    direct = sqlite3.connect(tmp_path / "t.db")
    with pytest.raises(sqlite3.IntegrityError, match="outbox is full"):
        direct.execute("INSERT INTO litepost_outbox (topic, payload) VALUES ('t', 'x')")
    direct.close()
    (health,) = sqloutbox.health_all(tmp_path, max_pending=4)
    assert (health.namespace, health.depth, health.is_stuck, health.capacity_pct) == ("t", 2, False, 0.5)


def test_drop_on_error_for_who_insists(tmp_path, caplog):
    shop = producer(tmp_path, drop_on_error=True)
    with caplog.at_level(logging.ERROR, "litepost.compat"):
        shop._push("t", "X ?", ["secret", 2**70])
        shop._push_many("t", [("X", []), ("X ?", [2**70])])
    assert [record.getMessage().partition(" dropped")[0] for record in caplog.records] == [
        "1 event(s) for t",
        "2 event(s) for t",
    ]
    assert "secret" not in caplog.text
    shop._push("t", "X", [])
    assert len(log(tmp_path / "t.db")) == 1


def test_the_outbox_itself(tmp_path):
    outbox = sqloutbox.Outbox(tmp_path / "q.db", "ns", max_pending=None)
    assert outbox.enqueue("X ?", b'[1, NaN, "\\u00eb"]', source="s") == 1
    assert outbox.enqueue_batch([("X", b"[]"), ("Y", "[]")]) == [2, 3]
    assert log(tmp_path / "q.db")[0] == (1, "ns", '{"sql":"X ?","args":[1,{"$float":"nan"},"ë"]}')
    assert outbox.health().depth == 3
    plain = sqloutbox.Outbox(tmp_path / "p.db", "ns", statements=False)
    plain.enqueue("Created", b'{"a": 1}')
    assert log(tmp_path / "p.db", "topic, type, payload") == [("ns", "Created", '{"a": 1}')]
    outbox.close()
    plain.close()


@dataclasses.dataclass(frozen=True)
class Frozen(sqloutbox.SQLMiddleware):
    _config: sqloutbox.OutboxConfig


def test_a_producer_can_be_copied_and_outlives_the_registry(tmp_path):
    shop = Frozen(sqloutbox.OutboxConfig(tmp_path))
    shop._push("t", "X ?", [1])
    held = shop._outbox("t")
    pickle.loads(pickle.dumps(shop))._push("t", "X ?", [2])
    copy.deepcopy(shop)._push("t", "X ?", [3])
    sqloutbox.clear_registry()
    shop._push("t", "X ?", [4])
    held.enqueue("X ?", b"[5]")
    assert shop._outbox("t") is sqloutbox.shared_outbox(tmp_path / "t.db", "t") is not held
    assert [row.payload for row in held.fetch_unsynced()] == [b"[1]", b"[2]", b"[3]", b"[4]", b"[5]"]


def test_lists_and_dicts_are_bind_values(tmp_path):
    shop = producer(tmp_path)
    shop._push("t", "X ?, ?, ?", [[1, 2], {"$blob": "x"}, (3,)])
    shop._push_many("t", [("X :a", {"a": [1]})])
    assert [json.loads(payload)["args"] for (payload,) in log(tmp_path / "t.db", "payload")] == [
        [{"$json": [1, 2]}, {"$json": {"$blob": "x"}}, {"$json": [3]}],
        {"a": {"$json": [1]}},
    ]
    with pytest.raises(TypeError):
        shop._push("t", "X ?", [[object()]])


def test_negative_retention_is_refused():
    for make in (
        lambda: sqloutbox.OutboxConfig(Path("x"), retain_log_days=-1),
        lambda: sqloutbox.TargetConfig("a", ("t",), retain_log_days=-1),
        lambda: sqloutbox.TargetConfig("a", ("t",), table_retain_overrides=(("t", -1),)),
    ):
        with pytest.raises(sqloutbox.ConfigError) as caught:
            make()
        assert (caught.value.field, caught.value.value) == ("retain_log_days", -1)


@pytest.mark.parametrize(
    "module",
    ["", ".cli", ".config", ".exceptions", ".middleware", ".sync", "._models", "._outbox", "._registry", "._verify", "._worker"],
)  # fmt: skip
def test_every_public_function_and_method_takes_sqloutboxs_parameters(module):
    theirs, ours = importlib.import_module("sqloutbox" + module), importlib.import_module("litepost.compat" + module)
    defined = [name for name, item in vars(theirs).items() if getattr(item, "__module__", "") == theirs.__name__]
    names = [name for name in getattr(theirs, "__all__", defined) if not name.startswith("_")]
    assert names
    for name in names:
        pairs = [(getattr(theirs, name), getattr(ours, name))]
        if inspect.isclass(pairs[0][0]):
            members = [key for key in vars(pairs[0][0]) if key == "__init__" or not key.startswith("_")]
            pairs = [(getattr(pairs[0][0], key), getattr(pairs[0][1], key)) for key in members]
        for expected, found in (pair for pair in pairs if inspect.isfunction(pair[0])):
            wanted, given = (
                [(p.name, p.default) for p in inspect.signature(function).parameters.values()]
                for function in (expected, found)
            )
            assert given[: len(wanted)] == wanted, expected.__qualname__


def test_inject_outbox_seq():
    assert sqloutbox.inject_outbox_seq("INSERT INTO t (a) VALUES (?)", [1], 9) == (
        "INSERT OR IGNORE INTO t (a, outbox_seq) VALUES (?, ?)",
        [1, 9],
    )
    with pytest.raises(sqloutbox.UnsupportedStatementError):
        sqloutbox.inject_outbox_seq("INSERT INTO t (a) VALUES (?), (?)", [1, 2], 9)


def test_names_of_sqloutbox():
    import sqloutbox as peer

    for name in ("OutboxConfig", "TargetConfig", "NamespaceHealth"):
        theirs, ours = getattr(peer, name).__dataclass_fields__, getattr(sqloutbox, name).__dataclass_fields__
        assert list(theirs) == [field for field in ours if field not in ("drop_on_error", "resend_in_doubt")]
        assert {
            f: theirs[f].default for f in theirs if isinstance(theirs[f].default, (int, tuple, type(None)))
        }.items() <= {f: ours[f].default for f in ours}.items()
    config = {"name": "a", "tables": ("t", "u"), "inject_outbox_seq": frozenset({"u"})}
    pair = [m.OutboxConfig(db_dir=Path("x"), targets=(m.TargetConfig(**config),)) for m in (peer, sqloutbox)]
    assert pair[0].schema_sql() == pair[1].schema_sql()
    assert pair[0].drop_schema_sql() == pair[1].drop_schema_sql()
    assert pair[0].all_tables() == pair[1].all_tables()


def test_a_new_producer_does_not_overtake_sqloutboxs_pending_rows(tmp_path):
    import sqloutbox as peer

    class Old(peer.SQLMiddleware):
        def __init__(self):
            self._config = peer.OutboxConfig(db_dir=tmp_path)

    Old()._push("t", "X ?", [1])
    producer(tmp_path)._push("t", "X ?", [2])
    Old()._push("t", "X ?", [3])
    (health,) = sqloutbox.health_all(tmp_path)
    assert health.depth == 3
    connection = sqlite3.connect(tmp_path / "t.db")
    found = connection.execute("SELECT payload, prev_seq FROM outbox_queue ORDER BY seq").fetchall()
    assert found == [("[1]", None), ("[2]", 1), ("[3]", 2)]
    assert peer.verify_outbox(Old()._outbox("t")).ok
    connection.close()
    peer.clear_registry()


def test_sixteen_threads_lose_nothing(tmp_path):
    shop = producer(tmp_path)

    def work(number):
        for n in range(100):
            shop._push("t", "X ?", [f"{number}-{n}"])

    threads = [threading.Thread(target=work, args=(n,)) for n in range(16)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    rows = log(tmp_path / "t.db")
    assert [row[0] for row in rows] == list(range(1, 1601))
    assert {json.loads(row[2])["args"][0] for row in rows} == {f"{t}-{n}" for t in range(16) for n in range(100)}


@pytest.mark.skipif(not hasattr(os, "fork"), reason="no fork() on this system")
def test_forked_workers_go_on(tmp_path):
    code = (
        "import os, sys, pathlib, litepost.compat as s\n"
        "class M(s.SQLMiddleware):\n"
        "    _config = s.OutboxConfig(db_dir=pathlib.Path(sys.argv[1]))\n"
        "m = M(); m._push('t', 'X', [0])\n"
        "pids = []\n"
        "for n in range(4):\n"
        "    pid = os.fork()\n"
        "    if pid == 0:\n"
        "        for _ in range(50): m._push('t', 'X', [n])\n"
        "        sys.exit(0)\n"
        "    pids.append(pid)\n"
        "for _ in range(50): m._push('t', 'X', [9])\n"
        "assert [os.waitpid(pid, 0)[1] for pid in pids] == [0] * 4\n"
    )
    subprocess.run([sys.executable, "-c", code, tmp_path], check=True, timeout=60)
    assert [row[0] for row in log(tmp_path / "t.db")] == list(range(1, 252))


TOML = """
[app.a]
db_dir = "data/a"
batch_size = 7
[app.a.db.p]
writer_class = "writers_of_the_test:Writer"
tables = ["t", { name = "u", inject_outbox_seq = false, retain_log_days = 4 }]
[app.a.db.p.connection]
url = "${TEST_URL}/x"
[app.b]
db_dir = "data/b"
[app.b.db.q]
writer_class = "writers_of_the_test:Writer"
tables = ["v"]
"""


@pytest.fixture
def toml(tmp_path, monkeypatch):
    # Python 3.10 has no TOML reader of its own.
    (tmp_path / "writers_of_the_test.py").write_text("class Writer:\n    def __init__(self, **k): self.k = k\n")
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.setenv("TEST_URL", "from the environment")
    path = tmp_path / "outbox.toml"
    path.write_text(TOML)
    return path


def test_load_config_toml(toml, tmp_path):
    config, writers = sqloutbox.load_config_toml(toml)
    assert config.db_dir == tmp_path / "data" / "a"
    assert config.batch_size == 7
    first, second = config.targets
    assert (first.name, first.tables, first.inject_outbox_seq) == ("a.p", ("t", "u"), frozenset({"t"}))
    assert (first.get_retain_days("u"), first.get_retain_days("t"), first.batch_size) == (4, 30, 7)
    assert second.inject_outbox_seq is True
    assert writers["a.p"].k == {"url": "from the environment/x"}

    class Shop(sqloutbox.SQLMiddleware):
        _config = config

    Shop()._push("v", "X", [])
    # sqloutbox wrote it into app a's folder, where app b's daemon never looks.
    assert (tmp_path / "data" / "b" / "v.db").is_file()


def test_a_configuration_that_was_converted(toml, tmp_path):
    toml.write_text(
        '[app.own]\ndatabase = "shop.db"\n'
        '[app.a]\ndb_dir = "data/a"\nflush_interval = "100ms"\nlease = "5s"\nmax_pending = 9\n'
        '[app.a.db.w]\ntype = "sqlite"\ntables = ["t", { name = "u", ordering = "strict" }]\nlanes = 2\n'
        '[app.a.db.w.connection]\npath = "w.db"\n[app.a.sink.s]\ntype = "stdout"\n'
    )
    config, writers = sqloutbox.load_config_toml(toml)
    assert (config.db_dir, config.max_pending, config.all_tables()) == (tmp_path / "data" / "a", 9, ("t", "u"))
    assert writers == {}
    toml.write_text('[app.own]\ndatabase = "shop.db"\n')
    with pytest.raises(sqloutbox.ConfigError, match="no app has a db_dir"):
        sqloutbox.load_config_toml(toml)


def test_variables_and_mistakes_in_toml(toml, tmp_path, monkeypatch):
    (tmp_path / ".env").write_text("# a comment\nexport TEST_URL='no'\nOTHER = \"from .env\" \n")
    toml.write_text(TOML.replace("${TEST_URL}", "${TEST_URL} ${OTHER}"))
    assert sqloutbox.load_config_toml(toml)[1]["a.p"].k == {"url": "from the environment from .env/x"}
    assert (os.environ["TEST_URL"], os.environ["OTHER"]) == ("from the environment", "from .env")
    for text, error, message in (
        (TOML.replace("${TEST_URL}", "${NOPE}"), OSError, r"\$\{NOPE\} is not set"),
        (TOML.replace("batch_size", "batchsize"), sqloutbox.ConfigError, r"app\.a\.batchsize.*unknown"),
        (TOML.replace('tables = ["v"]', "table = 1"), sqloutbox.ConfigError, "unknown"),
        (TOML.replace("batch_size = 7", "batch_size = 0"), sqloutbox.ConfigError, "at least 1"),
        ("x = 1", sqloutbox.ConfigError, "at least one"),
        ('[app.a]\ndb_dir = "d"\n', ValueError, r"\[app\.a\.db\.\*\]"),
        (TOML.replace('tables = ["v"]', "tables = []"), ValueError, "tables"),
        ("[app.a]\n", sqloutbox.ConfigError, "db_dir"),
        ("[", sqloutbox.ConfigError, "no valid TOML"),
        (TOML.replace("writers_of_the_test:W", "nowhere:W"), ImportError, "nowhere"),
    ):
        toml.write_text(text)
        with pytest.raises(error, match=message):
            sqloutbox.load_config_toml(toml)


def test_doppler(toml, monkeypatch):
    seen = []

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            seen.append((self.path, self.headers["Authorization"]))
            good = self.headers["Authorization"] == "Bearer dp.st.good-token-123"
            self.send_response(200 if good else 401)
            self.end_headers()
            refusal = b'{"messages": ["Invalid token dp.st.wrong-token-456"], "success": false}'
            self.wfile.write(b'{"SECRET_URL": "from doppler", "TEST_URL": "no"}' if good else refusal)

        def log_message(self, *_):
            pass

    server = http.server.HTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    monkeypatch.setenv("DOPPLER_API_HOST", f"http://127.0.0.1:{server.server_port}")
    monkeypatch.setenv("DOPPLER_TOKEN", "dp.st.good-token-123")
    toml.write_text(TOML.replace("${TEST_URL}", "${TEST_URL} ${SECRET_URL}"))
    assert sqloutbox.load_config_toml(toml)[1]["a.p"].k == {"url": "from the environment from doppler/x"}
    assert seen[0][0].startswith("/v3/configs/config/secrets/download?format=json")
    monkeypatch.setenv("DOPPLER_TOKEN", "dp.st.wrong-token-456")
    with pytest.raises(sqloutbox.ConfigError, match=r"the secrets cannot be fetched.*token dp\.st\.\*") as caught:
        sqloutbox.load_config_toml(toml)
    assert isinstance(caught.value, RuntimeError)
    assert "wrong-token" not in str(caught.value)
    server.shutdown()
    server.server_close()


def test_the_blocks_of_sqloutboxs_readme(toml, tmp_path, monkeypatch):
    """Every Python block of the README that sqloutbox 0.6 ships, run as it stands on litepost."""
    readme = metadata.distribution("sqloutbox").read_text("METADATA")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(sys.modules, "sqloutbox", sqloutbox)
    blocks = re.findall(r"```python\n(.*?)```", readme, re.S)
    ran = []
    for block in blocks:
        # What a block takes for granted: the imports of the ones before it.
        names = {"Path": Path, "Protocol": object, **{n: getattr(sqloutbox, n) for n in sqloutbox.__all__}}
        exec(compile(block, "README", "exec"), names)
        ran.append(block)
    assert len(ran) >= 6
    pushed = [block for block in ran if "push_order(42, 99.99)" in block]
    assert pushed
    assert log(tmp_path / "data" / "myapp" / "orders.db") == [
        (1, "orders", '{"sql":"INSERT INTO orders (id, amount) VALUES (?, ?)","args":[42,99.99]}')
    ]
    assert any("health_all(" in block for block in ran)
    assert any("load_config_toml(" in block for block in ran)
