"""Adds the column ``outbox_seq`` to SQL statements, and tells what kind of statement a text is.

Works on tokens, so that comments, literals and quoted names are never taken for SQL. The dialect is unknown: it is the
writer's. Invariant: nothing of a statement is removed or reordered.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import Any, Literal, NamedTuple

__all__ = ["Insert", "Kind", "Unsupported", "Update", "classify", "inject_outbox_seq", "parse_insert", "parse_update"]

Kind = Literal["insert", "assignment", "delete", "other"]
"""``insert`` changes no existing row; ``assignment`` is an UPDATE that sets columns to constants."""

_TOKEN = re.compile(
    r"""(?P<blank>\s+|--[^\n]*|/\*.*?\*/)
    |'(?:[^']|'')*'|"(?:[^"]|"")*"|`(?:[^`]|``)*`|\[[^\]?]*\]
    |\$(?P<tag>[A-Za-z_]*)\$.*?\$(?P=tag)\$
    |%\(\w+\)s|%s|[?$:@]\w*|\w+|.""",
    re.VERBOSE | re.DOTALL,
)
_CONSTANT = re.compile(r"[?$:@%'0-9].*|NULL|TRUE|FALSE", re.DOTALL)
_AFTER_SET = ("FROM", "WHERE", "RETURNING", "ORDER", "LIMIT", ";")


class Unsupported(ValueError):
    """The statement cannot carry ``outbox_seq``."""


class _Token(NamedTuple):
    word: str
    start: int
    end: int
    depth: int
    """Parentheses have the depth of their surroundings."""


def _tokens(sql: str) -> list[_Token]:
    tokens: list[_Token] = []
    depth = 0
    for found in _TOKEN.finditer(sql):
        if found["blank"] is None:
            word = found[0].upper()
            depth -= word == ")"
            tokens.append(_Token(word, found.start(), found.end(), depth))
            depth += word == "("
    return tokens


def _find(tokens: list[_Token], words: Sequence[str], start: int = 0) -> int:
    """The index of the first of the words outside parentheses, or the number of tokens."""
    found = (at for at in range(start, len(tokens)) if tokens[at].depth == 0 and tokens[at].word in words)
    return next(found, len(tokens))


def _items(tokens: list[_Token], depth: int) -> list[list[_Token]]:
    """Splits a list at its commas."""
    items: list[list[_Token]] = [[]]
    for token in tokens:
        if token.word == "," and token.depth == depth:
            items.append([])
        else:
            items[-1].append(token)
    return items


def _marks(tokens: list[_Token], before: int) -> int:
    return sum(token.word == "?" and token.start < before for token in tokens)


def _bare(name: str) -> str:
    return re.sub(r"""["`'\[\]]""", "", name).lower()


def _verb(tokens: list[_Token]) -> int:
    return _find(tokens, ("INSERT", "REPLACE", "UPDATE", "DELETE", "SELECT", "CREATE", "ALTER", "DROP", "MERGE"))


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
    has_conflict_clause: bool

    @cached_property
    def marked(self) -> str:
        """The text with a ``?`` for the number."""
        return f"{self.head}?{self.tail}"

    def numbered(self, args: Any, number: int) -> tuple[str, Any]:
        """The statement with its number: bound if the parameters are ``?``, otherwise as a literal."""
        if self.marks and self.marks == len(args) and args.__class__ is list:
            values: list[Any] = args.copy()
            values.insert(self.position, number)
            return self.marked, values
        return f"{self.head}{number:d}{self.tail}", args.copy()


@lru_cache(maxsize=512)
def parse_insert(sql: str) -> Insert | None:
    """``None`` unless ``sql`` is an INSERT that can carry a number."""
    tokens = _tokens(sql)
    words = [token.word for token in tokens]
    verb = _verb(tokens)
    into = _find(tokens, ("INTO",), verb)
    opening = _find(tokens, ("(",), into)
    closing = _find(tokens, (")",), opening)
    end = _find(tokens, (")",), closing + 1)
    if end == len(tokens) or words[verb] not in ("INSERT", "REPLACE") or opening == into + 1:
        return None
    rest = tokens[end + 1 :]
    if words[closing + 1 : closing + 3] != ["VALUES", "("] or _find(rest, (";",)) < len(rest) - 1:
        return None
    if rest and rest[0].word not in ("ON", "AS", "RETURNING", ";"):
        return None
    columns, values = _items(tokens[opening + 1 : closing], 1), _items(tokens[closing + 3 : end], 1)
    if len(columns) != len(values) or not all(len(column) == 1 for column in columns):
        return None
    names = [sql[column[0].start : column[0].end] for column in columns]
    if any(_bare(name) == "outbox_seq" for name in names):
        return None
    table = "".join(sql[token.start : token.end] for token in tokens[into + 1 : _find(tokens, ("AS", "("), into)])
    columns_end, row_end = tokens[closing].start, tokens[end].start
    bound = [(name, value[0]) for name, value in zip(names, values, strict=True) if len(value) == 1]
    return Insert(
        table=table,
        name=_bare(table),
        head=f"{sql[:columns_end]}, outbox_seq{sql[columns_end:row_end]}, ",
        tail=sql[row_end:],
        marks=_marks(tokens, len(sql)),
        position=_marks(tokens, row_end),
        bound=tuple((name, _marks(tokens, value.start)) for name, value in bound if value.word == "?"),
        has_conflict_clause=words[verb:into] != ["INSERT"] or _find(rest, ("ON",)) < len(rest),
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
    tokens = _tokens(sql.strip().rstrip(";"))
    sql = sql.strip()
    start = _find(tokens, ("SET",))
    end = _find(tokens, _AFTER_SET, start)
    if start == len(tokens) or tokens[0].word != "UPDATE" or (end < len(tokens) and tokens[end].word != "WHERE"):
        return None
    table = sql[tokens[1].start : tokens[start - 1].end]
    items = _items(tokens[start + 1 : end], 0)
    columns = frozenset(_bare(item[0].word) for item in items if item)
    bare = [item for item in items if len(item) == 3 and item[2].word == "?"]
    bound = tuple((sql[name.start : name.end], _marks(tokens, value.start)) for name, _, value in bare)
    condition = sql[tokens[end].end : tokens[-1].end] if end < len(tokens) else "1 = 1"
    return Update(table, _bare(table), columns, condition, _marks(tokens, tokens[end - 1].end), bound)


@lru_cache(maxsize=512)
def classify(sql: str) -> Kind:
    """What repeating the statement would do."""
    tokens = _tokens(sql)
    first = tokens[0].word if tokens else ""
    if first == "INSERT":
        return "insert" if _find(tokens, ("REPLACE", "UPDATE", "SELECT")) == len(tokens) else "other"
    if any(token.word in ("SELECT", "LIMIT") for token in tokens):
        return "other"
    if first == "UPDATE":
        start = _find(tokens, ("SET",)) + 1
        items = _items(tokens[start : _find(tokens, _AFTER_SET, start)], 0)
        if all(len(item) == 3 and _CONSTANT.fullmatch(item[2].word) for item in items):
            return "assignment"
    return "delete" if first == "DELETE" else "other"


def inject_outbox_seq(sql: str, args: Sequence[Any], outbox_seq: int) -> tuple[str, list[Any]]:
    """The statement as sqloutbox sends it: ``INSERT OR IGNORE`` or UPDATE, with ``outbox_seq`` bound."""
    sql = sql.strip()
    tokens = _tokens(sql)
    if any(len(token.word) > 1 and token.word[0] in "?$:@" and token.word[-1] != "$" for token in tokens):
        raise Unsupported(f"inject_outbox_seq supports only ? as a parameter; got: {sql!r}")
    if insert := parse_insert(sql):
        head, verb = insert.head, _verb(tokens)
        if (tokens[verb].word, tokens[verb + 1].word) == ("INSERT", "INTO"):
            head = f"{head[: tokens[verb].start]}INSERT OR IGNORE INTO{head[tokens[verb + 1].end :]}"
        return f"{head}?{insert.tail}", [*args[: insert.position], outbox_seq, *args[insert.position :]]
    if tokens and tokens[0].word == "UPDATE":
        end = tokens[_find(tokens, _AFTER_SET, _find(tokens, ("SET",))) - 1].end
        if position := _marks(tokens, end):
            return f"{sql[:end]}, outbox_seq = ?{sql[end:]}", [*args[:position], outbox_seq, *args[position:]]
        raise Unsupported(f"the SET clause of the UPDATE has no bind placeholder; got: {sql!r}")
    raise Unsupported(
        "inject_outbox_seq supports only a single-row INSERT INTO t (columns) VALUES (...) and UPDATE t SET c = ?, "
        f"not multi-row VALUES, INSERT ... SELECT or other statements; got: {sql!r}"
    )
