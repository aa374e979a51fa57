"""``outbox_seq`` through a writer: creates the column and numbers the rows.

Invariants: a new number is one that the table is not known to hold; a row keeps its number while it may have been
executed; nothing is dropped from the target.
"""

from __future__ import annotations

import re
import secrets
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from itertools import groupby
from operator import attrgetter
from typing import Any

from .._inject import Insert, Update
from .entry import Entry
from .errors import summary
from .journal import Journal
from .target import Result, Target, error_of, integers, logger

__all__ = ["Numbers", "lacks_column"]

_MISSING = re.compile(r"no such|no column|unknown column|does not exist|doesn't exist")
# Without a way to read the highest number, counting starts at the seconds since 2020. That fits 32 bits until 2088.
_EPOCH = 1_577_836_800
_RANGES_KEPT = 16
# Only the host that adds the column counts from 1. Any other range starts this far above the highest number, or up to
# four times as far, which leaves each host the numbers that it may be sending at this moment.
_GAP = 100_000
_ROOM = 10_000
_RECHECK_S = 1.0
_RECHECK_MISSING_S = 30.0


def lacks_column(error: str) -> bool:
    """Whether the table has no ``outbox_seq``."""
    return "outbox_seq" in summary(error) and bool(_MISSING.search(summary(error)))


@dataclass
class _Table:
    """What the last look at a table found."""

    has_column: bool
    readable: bool
    at: float
    has_collided: bool = False


class Numbers:
    """The numbered tables of one destination."""

    def __init__(self, target: Target, journal: Journal, settings: dict[str, dict[str, Any]]) -> None:
        self._target, self._journal = target, journal
        self.topics = {
            topic: bool(own.get("auto_schema", True))
            for topic, own in settings.items()
            if own.get("dedupe") == "outbox_seq"
        }
        """The topics whose rows are numbered, with their ``auto_schema``."""
        self._tables: dict[str, _Table] = {}
        self._added: set[str] = set()
        self._warned: set[str] = set()

    def forget(self, entry: Entry) -> None:
        """After a failure, the entry's table is examined again."""
        if entry.insert:
            self._tables.pop(entry.insert.name, None)

    def after_outage(self) -> None:
        """Tables that could not be read are examined again."""
        self._tables = {name: table for name, table in self._tables.items() if table.readable}

    def can_look_up(self, entry: Entry) -> bool:
        """Whether the target can be asked if it has the row."""
        return entry.insert is not None and entry.number is not None and self.is_readable(entry.insert.name)

    def is_readable(self, name: str) -> bool:
        """Whether the writer returned the table's highest number."""
        return name in self._tables and self._tables[name].readable

    def collided(self, entry: Entry) -> None:
        """Another row has the entry's number."""
        if entry.insert and entry.number is not None:
            counter = self._journal.counter(entry.insert.name)
            counter.own, counter.high = 0, max(counter.high, entry.number)
            if self.is_readable(entry.insert.name):
                self._tables[entry.insert.name].has_collided = True
        entry.number, entry.doubtful, entry.inherited, entry.checked = None, False, False, False
        entry.was_absent = False
        entry.collisions += 1

    async def prepare(self, entries: list[Entry]) -> None:
        """Numbers the entries."""
        await self.examine_for(entries)
        self._assign(entries)

    async def examine_for(self, entries: Iterable[Entry]) -> None:
        """Examines the tables of the entries' INSERTs, in as few calls as possible."""
        await self.examine({entry.insert: entry.event["topic"] for entry in entries if entry.insert})

    def _is_stale(self, insert: Insert | Update, now: float) -> bool:
        table = self._tables.get(insert.name)
        if table is None:
            return True
        if not table.has_column:
            return now - table.at > _RECHECK_MISSING_S
        # Such a statement does not report that another host has taken its number.
        hides = isinstance(insert, Insert) and insert.hides_conflicts
        return table.has_collided or (table.readable and hides and now - table.at > _RECHECK_S)

    async def examine(self, topics: Mapping[Insert | Update, str]) -> None:
        """Adds the column to the statements' tables where that is allowed, and reads their highest numbers."""
        now = time.monotonic()
        stale = {sql.name: (sql.table, topic) for sql, topic in topics.items() if self._is_stale(sql, now)}
        if stale and not await self._examine(stale):
            for name, table in stale.items():
                await self._examine({name: table})

    async def _examine(self, tables: dict[str, tuple[str, str]]) -> bool:
        """False if there are several tables and one fails: in a transaction, it has cancelled the others."""
        unknown = {
            name: table
            for name, (table, topic) in tables.items()
            if self.topics[topic]
            and topic.lower() in (name, name.rpartition(".")[2])
            and not (name in self._tables and self._tables[name].has_column)
        }
        await self._add(unknown)
        queries = [f"SELECT MAX(outbox_seq) FROM {table} WHERE outbox_seq != 0" for table, _ in tables.values()]
        results = await self._target.ask([(sql, []) for sql in queries])
        if len(tables) > 1 and not all(result.get("ok") for result in results):
            return False
        for (name, (table, _)), result in zip(tables.items(), results, strict=True):
            await self._note(name, table, result)
        return True

    async def _add(self, tables: dict[str, str]) -> None:
        """Creates sqloutbox's column and index, in two calls: "duplicate column" would cancel a transaction."""
        columns = [f"ALTER TABLE {table} ADD COLUMN outbox_seq INTEGER NOT NULL DEFAULT 0" for table in tables.values()]
        results = await self._target.ask([(sql, []) for sql in columns])
        self._added.update(name for name, result in zip(tables, results, strict=True) if result.get("ok"))
        names = [re.sub(r"\W", "_", f"idx_{name.rpartition('.')[2]}_outbox_seq") for name in tables]
        indexes = [
            f"CREATE UNIQUE INDEX IF NOT EXISTS {index} ON {table} (outbox_seq) WHERE outbox_seq != 0"
            for index, table in zip(names, tables.values(), strict=True)
        ]
        for index, result in zip(names, await self._target.ask([(sql, []) for sql in indexes]), strict=True):
            if not result.get("ok"):
                self._warn(f"cannot create the index {index}: {error_of(result)}")

    async def _note(self, name: str, table: str, result: Result) -> None:
        """Takes in the answer to the query for the table's highest number."""
        if result.get("ok"):
            self._target.answers_queries = True
        elif self._target.answers_queries:
            await self._target.rule_out_outage(error_of(result))
        highest = integers(result)
        has_column = bool(result.get("ok")) or not _MISSING.search(summary(error_of(result)))
        if not has_column:
            self._warn(f"rows of {name} are sent without outbox_seq, so a crash can repeat them: {error_of(result)}")
        elif highest:
            self._seed(name, highest[0])
            await self._check_room(name, table)
        elif name not in self._added and not self._journal.counter(name).high:
            self._warn(f"cannot read the highest outbox_seq of {name}: write_batch returns no rows for a SELECT")
            self._seed(name, int(time.time()) - _EPOCH)
        # The next batch reloads the counters, and does not examine this table again.
        self._journal.record([])
        self._tables[name] = _Table(has_column, bool(highest), time.monotonic())

    async def _check_room(self, name: str, table: str) -> None:
        """Gives up the current range of numbers if another host has used the next ones."""
        counter = self._journal.counter(name)
        if 0 < counter.own < counter.high:
            where = f"outbox_seq != 0 AND outbox_seq BETWEEN {counter.own + 1} AND {counter.own + _ROOM}"
            (result,) = await self._target.ask([(f"SELECT COUNT(*) FROM {table} WHERE {where}", [])])
            if integers(result) != [0]:
                counter.own = 0

    def _warn(self, message: str) -> None:
        if message not in self._warned and len(self._warned) < 1_000:
            self._warned.add(message)
            logger.warning("%s", message)

    def _seed(self, name: str, highest: int) -> None:
        counter = self._journal.counter(name)
        if highest > counter.high:
            # The first range stays: it is the one from before the takeover.
            del counter.foreign[1:-_RANGES_KEPT]
            counter.foreign.append([counter.high, highest, time.time_ns() // 1_000_000])
            counter.high = highest

    def _assign(self, entries: list[Entry]) -> None:
        for insert, group in groupby(entries, attrgetter("insert")):
            if insert is None:
                continue
            has_column, counter = self._tables[insert.name].has_column, self._journal.counter(insert.name)
            for entry in group:
                if not has_column:
                    entry.number = None
                elif entry.number is not None:
                    counter.high = max(counter.high, entry.number)
                elif "headers" in entry.event and not entry.collisions and counter.taken_up_to(entry):
                    entry.number, entry.doubtful, entry.inherited = entry.sqloutbox_seq(), True, True
                else:
                    if "headers" in entry.event and entry.sqloutbox_seq() > counter.high:
                        counter.own = entry.sqloutbox_seq() - 1
                    elif not counter.own and (counter.high or insert.name not in self._added):
                        counter.own = counter.high + _GAP + secrets.randbelow(3 * _GAP)
                    entry.number = counter.own = counter.own + 1
                    entry.inherited = False
                    if counter.own > counter.high:
                        counter.high = counter.own
