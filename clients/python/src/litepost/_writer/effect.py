"""What a statement reads and changes, as far as its text shows.

Invariant: a statement that is not understood has the kind ``other``, about which nothing is assumed.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Any, Literal, NamedTuple

from .._sql_tokens import Token, find, split, tokenize, unquoted

__all__ = ["UNKNOWN", "Effect", "Operand", "Shape", "effect_of"]

Kind = Literal["insert", "ignore", "replace", "upsert", "update", "delete", "other"]

_PARAMETER = re.compile(r"\?\d*|%S|%\(\w+\)S|[$:@]\w+")
_NAME = re.compile(r'[^\W\d]\w*|["`\[].+', re.DOTALL)
_VERBS: dict[tuple[str, ...], Kind] = {
    ("INSERT", "INTO"): "insert",
    ("INSERT", "OR", "ABORT", "INTO"): "insert",
    ("INSERT", "OR", "FAIL", "INTO"): "insert",
    ("INSERT", "OR", "ROLLBACK", "INTO"): "insert",
    ("INSERT", "OR", "IGNORE", "INTO"): "ignore",
    ("INSERT", "IGNORE", "INTO"): "ignore",
    ("INSERT", "OR", "REPLACE", "INTO"): "replace",
    ("REPLACE", "INTO"): "replace",
    ("UPDATE",): "update",
    ("DELETE", "FROM"): "delete",
}
# These make a statement depend on other rows, or affect rows that its condition does not name.
_BEYOND_THE_ROW = frozenset(("SELECT", "FROM", "USING", "JOIN", "LIMIT"))


class Operand(NamedTuple):
    """A parameter or a literal."""

    text: str
    argument: int | str | None
    """The index or name of the bind value; ``None`` for a literal."""

    def value(self, args: Any) -> Any:
        """Its value, or ``None`` if it has none."""
        if self.argument is None:
            return self.text[1:-1].replace("''", "'") if self.text[0] == "'" else int(self.text)
        try:
            return args[self.argument]
        except (LookupError, TypeError):
            return None


class Shape(NamedTuple):
    """The part of an effect that statements have in common if they differ only in their values."""

    kind: Kind
    name: str = ""
    """The table without quotes, in lower case; empty if it is unknown."""
    key: frozenset[str] = frozenset()
    """The columns in which all of its rows have a known value."""
    reads: frozenset[str] = frozenset()
    writes: frozenset[str] = frozenset()
    """The columns that it changes in existing rows."""
    accumulates: bool = False
    """Whether a new value depends on a column that the statement changes, as in ``n = n + 1``."""
    has_subquery: bool = False

    @property
    def is_repeatable(self) -> bool:
        """Whether executing it twice has the result of executing it once."""
        return self.kind not in ("insert", "other") and not self.accumulates


@dataclass(frozen=True, eq=False)
class Effect:
    """One statement text."""

    shape: Shape
    table: str = ""
    """As the statement writes it."""
    key: Mapping[str, Operand] = field(default_factory=dict[str, Operand])
    is_keyed: bool = False
    """Whether it affects every row that has its key."""
    cells: tuple[tuple[str, Operand], ...] = ()
    """The inserted columns, as the statement writes them, that have a parameter or a literal."""
    probe: str = ""
    """A write of the same kind to the same table that affects no row."""

    def row(self, columns: frozenset[str], args: Any) -> tuple[Any, ...] | None:
        """Its values in these key columns, equal for any rows that may be the same. ``None`` if one is unknown."""
        values = tuple(_comparable(self.key[column].value(args)) for column in sorted(columns))
        return None if not values or None in values else values


UNKNOWN = Effect(Shape("other"))


def _comparable(value: object) -> object:
    """Ignores the differences that type affinity and collations commonly ignore."""
    if isinstance(value, str):
        number = re.fullmatch(r"\s*([-+]?\d{1,30})(\.0*)?\s*", value)
        return int(number[1]) if number else re.sub(r"[\W_]", "", value).casefold()
    return value if isinstance(value, int | float | bytes) else None


@lru_cache(maxsize=512)
def effect_of(sql: str) -> Effect:
    """The effect of a statement in the dialect of SQLite, PostgreSQL or MySQL."""
    try:
        return _Parser(sql).statement()
    except (IndexError, ValueError):
        return UNKNOWN


class _Parser:
    """Raises IndexError or ValueError for text that it does not understand."""

    def __init__(self, sql: str) -> None:
        self._sql, self._tokens = sql, tokenize(sql)
        marks = [token.start for token in self._tokens if token.word in ("?", "%S")]
        self._positions = {start: index for index, start in enumerate(marks)}

    def statement(self) -> Effect:
        tokens = self._tokens
        words = tuple(token.word for token in tokens[:4])
        verb = next((verb for verb in _VERBS if words[: len(verb)] == verb), None)
        if verb is None or find(tokens, (";",)) < len(tokens) - 1:
            return UNKNOWN
        kind, rest = _VERBS[verb], tokens[len(verb) : find(tokens, ("RETURNING", ";"))]
        end = 1
        while rest[end : end + 1] and rest[end].word == ".":
            end += 2
        table, rest = self._text(rest[:end]), rest[end:]
        if rest and rest[0].word == "AS":
            rest = rest[2:]
        name = unquoted(table).rpartition(".")[2]
        if kind == "delete":
            return self._change(Effect(Shape(kind, name), table, probe=f"DELETE FROM {table} WHERE 1 = 0"), rest)
        if kind == "update":
            if rest[0].word != "SET":
                return UNKNOWN
            column = self._text(rest[1:2])
            probe = f"UPDATE {table} SET {column} = {column} WHERE 1 = 0"
            return self._change(Effect(Shape(kind, name), table, probe=probe), rest[1:])
        return self._insert(Effect(Shape(kind, name), table), rest)

    def _change(self, effect: Effect, rest: list[Token]) -> Effect:
        """An UPDATE from its first assignment on, or a DELETE after its table."""
        where = find(rest, ("WHERE",))
        is_delete = effect.shape.kind == "delete"
        if _BEYOND_THE_ROW.intersection(token.word for token in rest) or (is_delete and where):
            return _as_other(effect)
        assigned = {} if is_delete else self._assignments(rest[:where])
        sources, writes = _names([token for value in assigned.values() for token in value]), frozenset(assigned)
        key, is_keyed = self._equalities(rest[where + 1 :])
        shape = effect.shape._replace(
            key=frozenset(key),
            reads=sources | _names(rest[where + 1 :]),
            writes=writes,
            accumulates=bool(sources & writes),
        )
        return replace(effect, shape=shape, key=key, is_keyed=is_keyed)

    def _insert(self, effect: Effect, rest: list[Token]) -> Effect:
        """An INSERT after its table."""
        table, start = effect.table, find(rest, ("VALUES",))
        columns = split(rest[1 : find(rest, (")",))], 1) if rest[0].word == "(" else []
        names = [self._text(column) for column in columns]
        if names:
            effect = replace(
                effect, probe=f"INSERT INTO {table} ({names[0]}) SELECT {names[0]} FROM {table} WHERE 1 = 0"
            )
        else:
            effect = replace(effect, probe=f"INSERT INTO {table} SELECT * FROM {table} WHERE 1 = 0")
        has_subquery = any(token.word == "SELECT" for token in rest)
        clause = find(rest, ("ON",), start)
        rows = split(rest[start + 1 : clause], 0)
        values = split(rows[0][1 : find(rows[0], (")",))], 1) if len(rows) == 1 and rows[0] and names else []
        operands = [(name, self._operand(value)) for name, value in zip(names, values, strict=False)]
        cells = tuple((name, operand) for name, operand in operands if operand)
        key = {unquoted(name): operand for name, operand in cells}
        shape = effect.shape._replace(key=frozenset(key), has_subquery=has_subquery)
        effect = replace(effect, shape=shape, key=key, cells=cells)
        reads_rows = has_subquery and (shape.kind != "insert" or shape.name in _names(rest))
        if start == len(rest) or reads_rows:
            return _as_other(effect)
        return effect if clause == len(rest) else self._conflict_clause(effect, names, rest[clause:])

    def _conflict_clause(self, effect: Effect, names: list[str], clause: list[Token]) -> Effect:
        """``ON CONFLICT`` or ``ON DUPLICATE KEY``."""
        if effect.shape.kind != "insert" or effect.shape.has_subquery or sum(t.word == "DO" for t in clause) > 1:
            return _as_other(effect)
        target = _names(clause[2 : find(clause, (")",))] if clause[2].word == "(" else [])
        if clause[-1].word == "NOTHING":
            return replace(effect, shape=effect.shape._replace(kind="ignore", reads=target))
        is_mysql = clause[1].word == "DUPLICATE"
        start = find(clause, ("UPDATE",) if is_mysql else ("SET",)) + 1
        where = find(clause, ("WHERE",), start)
        assigned, inserted = self._assignments(clause[start:where]), [unquoted(name) for name in names]
        if is_mysql:
            target = frozenset([name for name in inserted if name not in assigned][:1])
        key = {name: effect.key[name] for name in target if name in effect.key}
        # Any other assignment gives a row that was inserted a different value the second time.
        copies = all(
            name in inserted and unquoted(self._text(value)).replace(" ", "") in (f"excluded.{name}", f"values({name})")
            for name, value in assigned.items()
        )
        sources = frozenset[str]() if copies else _names([token for value in assigned.values() for token in value])
        shape = effect.shape._replace(
            kind="upsert",
            key=frozenset(key),
            reads=sources | target | _names(clause[where:]),
            writes=frozenset(assigned),
            accumulates=not copies,
        )
        return replace(effect, shape=shape, key=key, is_keyed=0 < len(key) == len(target) and where == len(clause))

    def _assignments(self, tokens: list[Token]) -> dict[str, list[Token]]:
        items = split(tokens, 0)
        if not all(item[1].word == "=" for item in items):
            raise ValueError
        return {unquoted(item[0].word): item[2:] for item in items}

    def _equalities(self, condition: list[Token]) -> tuple[dict[str, Operand], bool]:
        """The terms ``column = value`` that a condition requires, and whether it has no others."""
        if any(token.word in ("OR", "XOR", "|", "BETWEEN", "CASE") and token.depth == 0 for token in condition):
            return {}, False
        terms = split([token._replace(word=",") if token.word == "AND" else token for token in condition], 0)
        equalities = [term for term in terms if len(term) == 3 and term[1].word == "=" and _names(term[:1])]
        key = {unquoted(term[0].word): operand for term in equalities if (operand := self._operand(term[2:]))}
        return key, len(key) == len(terms) or not condition

    def _operand(self, tokens: list[Token]) -> Operand | None:
        if len(tokens) != 1:
            return None
        text, word = self._text(tokens), tokens[0].word
        if word in ("?", "%S"):
            return Operand(text, self._positions[tokens[0].start])
        if _PARAMETER.fullmatch(word):
            name = text[2:-2] if text[0] == "%" else text[1:]
            return Operand(text, int(name) - 1 if name.isdecimal() else name)
        return Operand(text, None) if word[0] == "'" or (word.isascii() and word.isdecimal()) else None

    def _text(self, tokens: list[Token]) -> str:
        return self._sql[tokens[0].start : tokens[-1].end]


def _names(tokens: list[Token]) -> frozenset[str]:
    """Every word that may be a column."""
    return frozenset(unquoted(token.word) for token in tokens if _NAME.fullmatch(token.word))


def _as_other(effect: Effect) -> Effect:
    return Effect(Shape("other", effect.shape.name), effect.table, cells=effect.cells, probe=effect.probe)
