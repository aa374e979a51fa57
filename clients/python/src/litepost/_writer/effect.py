"""What a statement reads and changes, as far as its text shows.

Invariant: a statement that is not understood has the kind ``other``, about which nothing is assumed.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache
from itertools import pairwise
from typing import Any, Literal, NamedTuple

from .._sql_tokens import Token, find, split, tokenize, unquoted
from .assignment import PARAMETER, Assignment, names, read_assignment

__all__ = ["UNKNOWN", "Effect", "Operand", "Shape", "effect_of", "effect_with"]

Kind = Literal["insert", "ignore", "replace", "upsert", "update", "delete", "other"]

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
_BEYOND_THE_ROW = ("FROM", "USING", "JOIN", "LIMIT")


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


class Values(NamedTuple):
    """Some expressions of a statement."""

    text: str = ""
    parameters: tuple[Operand, ...] = ()

    def of(self, args: Any) -> tuple[Any, ...]:
        """Equal for two statements only if their expressions have the same values."""
        return self.text, *(parameter.value(args) for parameter in self.parameters)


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
    """Whether an UPDATE or upsert has another result the second time, as with ``n = n + 1``."""
    has_subquery: bool = False
    merges: frozenset[tuple[str, str]] = frozenset()
    """The columns in ``writes`` that have an ``Assignment.merge``, with it."""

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
    cells: tuple[tuple[str, Operand], ...] = ()
    """The inserted columns, as the statement writes them, that have a parameter or a literal."""
    probe: str = ""
    """A write of the same kind to the same table that affects no row."""
    inserted: Values = field(default_factory=Values)
    """The values that the first statement for a row decides."""
    assigned: Values = field(default_factory=Values)
    """The values that the last statement for a row decides."""
    echoes: tuple[tuple[Operand, Operand], ...] = ()
    """An upsert's pairs of an inserted value and one that it assigns to the same column."""

    def identity(self, keys: tuple[frozenset[str], ...], args: Any) -> frozenset[str] | None:
        """One of these unique keys in which it has a value for every column."""
        return next((key for key in keys if key <= self.shape.key and self.row(key, args) is not None), None)

    def row(self, columns: frozenset[str], args: Any) -> tuple[Any, ...] | None:
        """Its values in these key columns, equal for any rows that may be the same. ``None`` if one is unknown."""
        values = tuple([_comparable(self.key[column].value(args)) for column in sorted(columns)])
        return None if not values or None in values else values


UNKNOWN = Effect(Shape("other"))


def _comparable(value: object) -> object:
    """Ignores the differences that type affinity and collations commonly ignore."""
    if isinstance(value, str):
        number = re.fullmatch(r"\s*([-+]?\d{1,30})(\.0*)?\s*", value)
        return int(number[1]) if number else re.sub(r"[\W_]", "", value).casefold()
    return value if isinstance(value, (int, float, bytes)) else None


@lru_cache(maxsize=512)
def effect_of(sql: str, is_echo: bool = False) -> Effect:
    """The effect of a statement in the dialect of SQLite, PostgreSQL or MySQL. ``is_echo`` if its echoes are equal."""
    try:
        return _Parser(sql, is_echo).statement()
    except (IndexError, ValueError):
        return UNKNOWN


def effect_with(sql: str, args: Any) -> Effect:
    """The effect of a statement with these values. An upsert may bind a value twice instead of using ``excluded``."""
    effect = effect_of(sql)
    if effect.echoes and all(one.value(args) == other.value(args) for one, other in effect.echoes):
        return effect_of(sql, True)
    return effect


class _Parser:
    """Raises IndexError or ValueError for text that it does not understand."""

    def __init__(self, sql: str, is_echo: bool) -> None:
        self._sql, self._tokens, self._is_echo = sql, tokenize(sql), is_echo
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
        has_subquery = any(token.word == "SELECT" for token in rest)
        reads_table = has_subquery and any(
            unquoted(token.word) == effect.shape.name and following.word != "."
            for token, following in pairwise([*rest, rest[0]])
        )
        if reads_table or find(rest, _BEYOND_THE_ROW) < len(rest) or (is_delete and where):
            return _as_other(effect)
        values = {} if is_delete else self._assignments(rest[:where])
        assigned = {name: read_assignment(name, value, self._text(value)) for name, value in values.items()}
        condition = rest[where + 1 :]
        key, is_keyed = self._equalities(condition)
        shape = _assigning(effect.shape, assigned)
        shape = shape._replace(
            key=frozenset(key),
            reads=shape.reads | (frozenset(key) if is_keyed else names(condition)),
            accumulates=bool(shape.reads & shape.writes) or any(one.merge == "+" for one in assigned.values()),
            has_subquery=has_subquery,
        )
        last = {name: value for name, value in values.items() if not assigned[name].merge}
        return replace(effect, shape=shape, key=key, assigned=self._values(last))

    def _insert(self, effect: Effect, rest: list[Token]) -> Effect:
        """An INSERT after its table."""
        table, start = effect.table, find(rest, ("VALUES",))
        columns = split(rest[1 : find(rest, (")",))], 1) if rest[0].word == "(" else []
        listed = [self._text(column) for column in columns]
        if listed:
            effect = replace(
                effect, probe=f"INSERT INTO {table} ({listed[0]}) SELECT {listed[0]} FROM {table} WHERE 1 = 0"
            )
        else:
            effect = replace(effect, probe=f"INSERT INTO {table} SELECT * FROM {table} WHERE 1 = 0")
        has_subquery = any(token.word == "SELECT" for token in rest)
        clause = find(rest, ("ON",), start)
        rows = split(rest[start + 1 : clause], 0)
        values = split(rows[0][1 : find(rows[0], (")",))], 1) if len(rows) == 1 and rows[0] and listed else []
        operands = [(name, self._operand(value)) for name, value in zip(listed, values, strict=False)]
        cells = tuple((name, operand) for name, operand in operands if operand)
        key = {unquoted(name): operand for name, operand in cells}
        shape = effect.shape._replace(key=frozenset(key), has_subquery=has_subquery)
        row = dict(zip(map(unquoted, listed), values, strict=False)) or {"": rest[:clause]}
        effect = replace(effect, shape=shape, key=key, cells=cells, inserted=self._values(row))
        reads_rows = has_subquery and (shape.kind != "insert" or shape.name in names(rest))
        if start == len(rest) or reads_rows:
            return _as_other(effect)
        return effect if clause == len(rest) else self._conflict_clause(effect, row, rest[clause:])

    def _conflict_clause(self, effect: Effect, row: dict[str, list[Token]], clause: list[Token]) -> Effect:
        """``ON CONFLICT`` or ``ON DUPLICATE KEY``."""
        if effect.shape.kind != "insert" or effect.shape.has_subquery or sum(t.word == "DO" for t in clause) > 1:
            return _as_other(effect)
        target = names(clause[2 : find(clause, (")",))] if clause[2].word == "(" else [])
        if clause[-1].word == "NOTHING":
            return replace(effect, shape=effect.shape._replace(kind="ignore", reads=target))
        is_mysql = clause[1].word == "DUPLICATE"
        start = find(clause, ("UPDATE",) if is_mysql else ("SET",)) + 1
        where = find(clause, ("WHERE",), start)
        values = self._assignments(clause[start:where])
        if is_mysql:
            target = frozenset([name for name in row if name not in values][:1])
        key = {name: effect.key[name] for name in target if name in effect.key}
        assigned = {
            name: read_assignment(name, value, self._text(value), self._is_echo and name in effect.key)
            for name, value in values.items()
        }
        operands = {name: self._operand([one.operand]) for name, one in assigned.items() if one.operand}
        echoes = tuple((effect.key[name], one) for name, one in operands.items() if one and name in effect.key)
        # Copying a column of the conflict's key changes nothing.
        assigned = {name: one for name, one in assigned.items() if not (name in key and one.keeps_inserted)}
        shape = _assigning(effect.shape, assigned)
        shape = shape._replace(
            kind="upsert",
            key=frozenset(key),
            reads=shape.reads | target | names(clause[where:]),
            accumulates=not all(one.keeps_inserted for one in assigned.values()),
        )
        used = {name for name, one in assigned.items() if one.uses_inserted}
        first = {name: value for name, value in row.items() if name not in used and name not in key}
        first |= {f"{name} =": values[name] for name, one in assigned.items() if one.merge and name not in used}
        last = {name: row.get(name, []) + values[name] for name, one in assigned.items() if not one.merge}
        return replace(
            effect, shape=shape, key=key, inserted=self._values(first), assigned=self._values(last), echoes=echoes
        )

    def _values(self, expressions: dict[str, list[Token]]) -> Values:
        tokens = [token for value in expressions.values() for token in value]
        operands = (self._operand([token]) for token in tokens if PARAMETER.fullmatch(token.word))
        texts = [(name, [self._text([token]) for token in value]) for name, value in expressions.items()]
        return Values(repr(texts), tuple(operand for operand in operands if operand))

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
        equalities = [term for term in terms if len(term) == 3 and term[1].word == "=" and names(term[:1])]
        key = {unquoted(term[0].word): operand for term in equalities if (operand := self._operand(term[2:]))}
        return key, len(key) == len(terms) or not condition

    def _operand(self, tokens: list[Token]) -> Operand | None:
        if len(tokens) != 1:
            return None
        text, word = self._text(tokens), tokens[0].word
        if word in ("?", "%S"):
            return Operand(text, self._positions[tokens[0].start])
        if PARAMETER.fullmatch(word):
            name = text[2:-2] if text[0] == "%" else text[1:]
            return Operand(text, int(name) - 1 if name.isdecimal() else name)
        return Operand(text, None) if word[0] == "'" or (word.isascii() and word.isdecimal()) else None

    def _text(self, tokens: list[Token]) -> str:
        return self._sql[tokens[0].start : tokens[-1].end]


def _assigning(shape: Shape, assigned: dict[str, Assignment]) -> Shape:
    return shape._replace(
        reads=frozenset[str]().union(*(one.reads for one in assigned.values())),
        writes=frozenset(assigned),
        merges=frozenset((name, one.merge) for name, one in assigned.items() if one.merge),
    )


def _as_other(effect: Effect) -> Effect:
    return Effect(Shape("other", effect.shape.name), effect.table, cells=effect.cells, probe=effect.probe)
