"""Adding outbox_seq to statements, compared with the real sqloutbox where that is right."""

from __future__ import annotations

import pytest
import sqloutbox

from litepost._inject import Unsupported, inject_outbox_seq, parse_insert


@pytest.mark.parametrize(
    ("sql", "args"),
    [
        ("INSERT INTO t (a, b) VALUES (?, ?)", [1, 2]),
        ("  insert into t (a, b) values (?, ') VALUES (?') ", [1]),
        ("INSERT OR REPLACE INTO t (a) VALUES (?)", [1]),
        ("INSERT INTO t (a) VALUES (?) ON CONFLICT DO NOTHING", [1]),
        ("UPDATE t SET a=?, b=' WHERE ' WHERE id=?", [1, 2]),
        ("UPDATE t SET a = ?", [1]),
    ],
)
def test_the_result_is_sqloutboxs(sql: str, args: list[int]) -> None:
    assert inject_outbox_seq(sql, args, 7) == sqloutbox.inject_outbox_seq(sql, args, 7)


@pytest.mark.parametrize(
    ("sql", "args", "expected"),
    [
        (
            "/* (x) */ INSERT INTO [a b]\n(`c)`)\nVALUES\n(abs(?)) ON CONFLICT (c) DO UPDATE SET d = ?; -- ?",
            [1, 2],
            (
                "/* (x) */ INSERT INTO [a b]\n(`c)`, outbox_seq)\nVALUES\n(abs(?), ?) ON CONFLICT (c) DO UPDATE SET d = ?; -- ?",
                [1, 7, 2],
            ),
        ),
        ("INSERT INTO t (a) VALUES ($1::int)", [1], ("INSERT INTO t (a, outbox_seq) VALUES ($1::int, 7)", [1])),
        ("INSERT INTO t (a) VALUES (%(a)s)", {"a": 1}, ("INSERT INTO t (a, outbox_seq) VALUES (%(a)s, 7)", {"a": 1})),
        (
            "INSERT INTO t (a, b) VALUES (?2, ?1)",
            [1, 2],
            ("INSERT INTO t (a, b, outbox_seq) VALUES (?2, ?1, 7)", [1, 2]),
        ),
    ],
)
def test_any_quoting_and_parameter_style_is_numbered(sql, args, expected) -> None:
    insert = parse_insert(sql)
    assert insert
    assert insert.numbered(args, 7) == expected


@pytest.mark.parametrize(
    "sql",
    [
        "",
        "INSERT INTO t VALUES (?)",
        "INSERT INTO t (a) VALUES (?), (?)",
        "INSERT INTO t (a) SELECT (?)",
        "INSERT INTO t (a, OUTBOX_SEQ) VALUES (?, ?)",
        "INSERT INTO t (a) VALUES (?); DELETE FROM t",
        "UPDATE t SET a = '?' WHERE b = ?",
        "DELETE FROM t WHERE a = ?",
    ],
)
def test_what_cannot_carry_a_number_is_refused(sql: str) -> None:
    assert parse_insert(sql) is None
    with pytest.raises(Unsupported):
        inject_outbox_seq(sql, [1], 7)
