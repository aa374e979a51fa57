"""Adds the column ``outbox_seq`` to SQL statements.

The dialect is unknown: it is the writer's. Invariant: nothing of a statement is removed or reordered.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import Any, NamedTuple

from ._sql_tokens import Token, find, split, tokenize, unquoted

__all__ = ["Insert", "Unsupported", "Update", "inject_outbox_seq", "parse_insert", "parse_update"]

_AFTER_SET = ("FROM", "WHERE", "RETURNING", "ORDER", "LIMIT", ";")


class Unsupported(ValueError):
    """The statement cannot carry ``outbox_seq``."""


def _marks(tokens: list[Token], before: int) -> int:
    return sum(token.word == "?" and token.start < before for token in tokens)


def _verb(tokens: list[Token]) -> int:
    return find(tokens, ("INSERT", "REPLACE", "UPDATE", "DELETE", "SELECT", "CREATE", "ALTER", "DROP", "MERGE"))


@dataclass(frozen=True, eq=False)
class Insert:
    """An INSERT of one row with named columns."""

    table: str
    """As the statement writes it."""
    name: str
    """The table without quotes, in lower case."""
    head: str
    """The text up to the place of the new value."""
    tail: str
    marks: int
    """How many ``?`` the statement has."""
    position: int
    """How many of them stand before the new value."""
    bound: tuple[tuple[str, int], ...]
    """The columns whose value is a bare ``?``, with the index of its argument."""
    hides_conflicts: bool
    """Whether a taken number would make it skip its row or replace another one, instead of failing."""

    @cached_property
    def _marked(self) -> str:
        return f"{self.head}?{self.tail}"

    @cached_property
    def _guarded(self) -> str:
        return f"{self.head}{self._unless_taken('?')}{self.tail}"

    def _unless_taken(self, number: str) -> str:
        # MySQL reads the table of an INSERT only through a derived table.
        rows = f"SELECT outbox_seq FROM {self.table} WHERE outbox_seq != 0 AND outbox_seq = {number} LIMIT 1"
        return f"CASE WHEN EXISTS (SELECT 1 FROM ({rows}) AS taken) THEN 0 ELSE {number} END"

    def numbered(self, args: Any, number: int, guard: bool = False) -> tuple[str, Any]:
        """The statement with its number: bound if the parameters are ``?``, otherwise as a literal.

        With ``guard``, a statement that hides conflicts writes 0 instead of a number that is taken.
        """
        guard = guard and self.hides_conflicts
        if self.marks and self.marks == len(args) and args.__class__ is list:
            values: list[Any] = args.copy()
            values.insert(self.position, number)
            if not guard:
                return self._marked, values
            values.insert(self.position, number)
            return self._guarded, values
        return f"{self.head}{self._unless_taken(str(number)) if guard else number}{self.tail}", args.copy()


@lru_cache(maxsize=512)
def parse_insert(sql: str) -> Insert | None:
    """``None`` unless ``sql`` is an INSERT that can carry a number."""
    tokens = tokenize(sql)
    words = [token.word for token in tokens]
    verb = _verb(tokens)
    into = find(tokens, ("INTO",), verb)
    opening = find(tokens, ("(",), into)
    closing = find(tokens, (")",), opening)
    end = find(tokens, (")",), closing + 1)
    if end == len(tokens) or words[verb] not in ("INSERT", "REPLACE") or opening == into + 1:
        return None
    rest = tokens[end + 1 :]
    if words[closing + 1 : closing + 3] != ["VALUES", "("] or find(rest, (";",)) < len(rest) - 1:
        return None
    if rest and rest[0].word not in ("ON", "AS", "RETURNING", ";"):
        return None
    columns, values = split(tokens[opening + 1 : closing], 1), split(tokens[closing + 3 : end], 1)
    if len(columns) != len(values) or not all(len(column) == 1 for column in columns):
        return None
    names = [sql[column[0].start : column[0].end] for column in columns]
    if any(unquoted(name) == "outbox_seq" for name in names):
        return None
    table = "".join(sql[token.start : token.end] for token in tokens[into + 1 : find(tokens, ("AS", "("), into)])
    columns_end, row_end = tokens[closing].start, tokens[end].start
    bound = [(name, value[0]) for name, value in zip(names, values, strict=True) if len(value) == 1]
    return Insert(
        table=table,
        name=unquoted(table),
        head=f"{sql[:columns_end]}, outbox_seq{sql[columns_end:row_end]}, ",
        tail=sql[row_end:],
        marks=_marks(tokens, len(sql)),
        position=_marks(tokens, row_end),
        bound=tuple((name, _marks(tokens, value.start)) for name, value in bound if value.word == "?"),
        hides_conflicts=words[verb:into] in (["REPLACE"], ["INSERT", "OR", "REPLACE"], ["INSERT", "OR", "IGNORE"])
        or words[end + 1 : end + 4] == ["ON", "CONFLICT", "DO"],
    )


class Update(NamedTuple):
    """An UPDATE of one table whose parameters are ``?``."""

    table: str
    name: str
    columns: frozenset[str]
    """Those that it sets, without quotes and in lower case."""
    condition: str
    position: int
    """How many ``?`` stand before the condition."""
    bound: tuple[tuple[str, int], ...]
    """The columns that it sets to a bare ``?``, with the index of its argument."""


@lru_cache(maxsize=512)
def parse_update(sql: str) -> Update | None:
    """``None`` unless ``sql`` is ``UPDATE table SET ... [WHERE ...]``."""
    tokens = tokenize(sql.strip().rstrip(";"))
    sql = sql.strip()
    start = find(tokens, ("SET",))
    end = find(tokens, _AFTER_SET, start)
    if start == len(tokens) or tokens[0].word != "UPDATE" or (end < len(tokens) and tokens[end].word != "WHERE"):
        return None
    table = sql[tokens[1].start : tokens[start - 1].end]
    items = split(tokens[start + 1 : end], 0)
    columns = frozenset(unquoted(item[0].word) for item in items if item)
    bare = [item for item in items if len(item) == 3 and item[2].word == "?"]
    bound = tuple((sql[name.start : name.end], _marks(tokens, value.start)) for name, _, value in bare)
    condition = sql[tokens[end].end : tokens[-1].end] if end < len(tokens) else "1 = 1"
    return Update(table, unquoted(table), columns, condition, _marks(tokens, tokens[end - 1].end), bound)


def inject_outbox_seq(sql: str, args: Sequence[Any], outbox_seq: int) -> tuple[str, list[Any]]:
    """The statement as sqloutbox sends it: ``INSERT OR IGNORE`` or UPDATE, with ``outbox_seq`` bound."""
    sql = sql.strip()
    tokens = tokenize(sql)
    if any(len(token.word) > 1 and token.word[0] in "?$:@" and token.word[-1] != "$" for token in tokens):
        raise Unsupported(f"inject_outbox_seq supports only ? as a parameter; got: {sql!r}")
    if insert := parse_insert(sql):
        head, verb = insert.head, _verb(tokens)
        if (tokens[verb].word, tokens[verb + 1].word) == ("INSERT", "INTO"):
            head = f"{head[: tokens[verb].start]}INSERT OR IGNORE INTO{head[tokens[verb + 1].end :]}"
        return f"{head}?{insert.tail}", [*args[: insert.position], outbox_seq, *args[insert.position :]]
    if tokens and tokens[0].word == "UPDATE":
        end = tokens[find(tokens, _AFTER_SET, find(tokens, ("SET",))) - 1].end
        if position := _marks(tokens, end):
            return f"{sql[:end]}, outbox_seq = ?{sql[end:]}", [*args[:position], outbox_seq, *args[position:]]
        raise Unsupported(f"the SET clause of the UPDATE has no bind placeholder; got: {sql!r}")
    raise Unsupported(
        "inject_outbox_seq supports only a single-row INSERT INTO t (columns) VALUES (...) and UPDATE t SET c = ?, "
        f"not multi-row VALUES, INSERT ... SELECT or other statements; got: {sql!r}"
    )
