"""sqloutbox's Turso configuration on a real tursodb, through its writer and through the built-in type."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path
from typing import Any

import pytest

import servers
from litepost import compat
from litepost.compat.cli import TursoWriter
from test_writer_relay import INSERT, Site, dead_letters


@pytest.mark.parametrize("kind", ["writer_class = 'litepost.compat.cli:TursoWriter'", "type = 'turso'"])
def test_numbered_inserts_arrive_and_a_bad_row_is_a_dead_letter(tmp_path: Path, program: str, kind: str) -> None:
    site = Site(tmp_path, program)
    with contextlib.closing(site.remote), servers.tursodb() as url:

        def rows(sql: str, args: Any = ()) -> list[Any]:
            return asyncio.run(TursoWriter(url, "").write_batch([(sql, args)]))[0]["rows"]

        rows("CREATE TABLE t (v NOT NULL, k UNIQUE)")
        keys = f"inject_outbox_seq = true\nconnection = {{ db_url = '{url}', db_token = 'token' }}"
        site.configure(keys, kind=kind)
        upsert = "INSERT INTO t (v, k) VALUES (?, 1) ON CONFLICT (k) DO UPDATE SET v = excluded.v"
        producer = compat.SQLMiddleware()
        producer._config = compat.OutboxConfig(db_dir=tmp_path / "q")
        producer._push_many("t", [(INSERT, [1]), (INSERT, [None]), (upsert, [2]), (upsert, [3])])
        site.run("run", "--until-idle")
        assert (rows("SELECT v, outbox_seq FROM t"), dead_letters(site)) == ([[1, 1], [3, 3]], 1)
        assert rows("SELECT :a, ':a', @b, :a", {"a": 1, "b": 2}) == [[1, ":a", 2, 1]]
