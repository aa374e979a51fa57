"""Cancelling scheduled events on SQLite's drivers, and the upgrades that make it possible."""

from __future__ import annotations

import asyncio
import shutil
import sqlite3
import uuid
from contextlib import closing
from datetime import datetime, timezone
from pathlib import Path

import aiosqlite
import psycopg
import pytest
import sqlalchemy

import litepost
from conftest import ROOT
from litepost import aio, testing

LATER = datetime(2100, 1, 1, tzinfo=timezone.utc)


def test_it_needs_a_transaction_and_a_complete_selection(conn: sqlite3.Connection) -> None:
    with pytest.raises(litepost.NoTransaction):
        litepost.cancel(conn, "a")
    for arguments in ({}, {"topic": "t"}, {"id": "a", "topic": "t", "dedup_key": "k"}, {"id": 7}):
        with pytest.raises(TypeError):
            litepost.cancel(conn, **arguments)


def test_it_frees_the_dedup_key_and_is_undone_by_a_rollback(tx: sqlite3.Connection) -> None:
    id = uuid.uuid4()
    litepost.enqueue(tx, "t", "x", id=id, dedup_key="k", deliver_after=LATER)
    tx.commit()
    tx.execute("BEGIN")
    assert litepost.cancel(tx, id) is True
    tx.rollback()
    tx.execute("BEGIN")
    assert [litepost.cancel(tx, topic="t", dedup_key="k") for _ in range(2)] == [True, False]
    assert not litepost.enqueue(tx, "t", "y", dedup_key="k").duplicate
    assert litepost.cancel(tx, topic="t", dedup_key="k") is False


def test_every_way_to_enqueue_can_cancel(path: Path) -> None:
    async def with_aiosqlite() -> list[bool]:
        async with aiosqlite.connect(path) as connection:
            await connection.execute("BEGIN")
            return [await aio.cancel(connection, "c") for _ in range(2)]

    with litepost.Outbox(path) as outbox:
        for id in "abc":
            outbox.enqueue("t", "x", id=id, deliver_after=LATER)
        assert [outbox.cancel("a"), outbox.cancel("a")] == [True, False]
    with sqlalchemy.create_engine(f"sqlite:///{path}", poolclass=sqlalchemy.NullPool).begin() as connection:
        assert [litepost.cancel(connection, "b") for _ in range(2)] == [True, False]
    assert asyncio.run(with_aiosqlite()) == [True, False]


def test_a_released_file_refuses_until_it_is_migrated(tmp_path: Path) -> None:
    shutil.copytree(ROOT / "tests/release/0.1.1/sqlite-outbox", tmp_path / "old")
    with closing(sqlite3.connect(tmp_path / "old/shop.db")) as connection:
        connection.execute("BEGIN")
        with pytest.raises(litepost.NotMigrated, match="nothing was cancelled"):
            litepost.cancel(connection, "future")
        assert litepost.migrate(connection) == (2, 3)
        assert litepost.cancel(connection, "future") is True


def test_postgres_format_1_refuses_until_it_is_migrated(empty_postgres: str) -> None:
    with psycopg.connect(empty_postgres) as connection:
        connection.execute(litepost.ddl("postgres").partition("-- Migration 2:")[0])
        litepost.require_current(connection)
        testing.reset(connection)
        litepost.enqueue(connection, "t", "x", id="a", deliver_after=LATER)
        with pytest.raises(litepost.NotMigrated, match="nothing was cancelled"):
            litepost.cancel(connection, "a")
        assert litepost.migrate(connection) == (1, 2)
        assert litepost.cancel(connection, "a") is True
