"""How the assignment ``column = expression`` depends on the column's old value.

Invariant: an expression that is not recognised reads every name in it.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from .._sql_tokens import Token, unquoted

__all__ = ["PARAMETER", "Assignment", "names", "read_assignment"]

PARAMETER = re.compile(r"\?\d*|%S|%\(\w+\)S|[$:@]\w+")
_NAME = re.compile(r'[^\W\d]\w*|["`\[].+', re.DOTALL)
# In these patterns, O is the column's old value, N its value in the inserted row, and V any other parameter or literal.
_OLD = r"(O|(coalesce|ifnull) \( O , V \))"
_SUM = re.compile(rf"{_OLD} [-+] [NV]|[NV] \+ {_OLD}")
_EXTREME = re.compile(r"(max|greatest|min|least) \( (O , [NV]|[NV] , O) \)")
_OPTIONAL = re.compile(r"(coalesce|ifnull) \( [NV] , O \)")
_CLOCK = re.compile(r"current_(timestamp|date|time)|'now'|\b(now|unixepoch) ?\(", re.IGNORECASE)


class Assignment(NamedTuple):
    """One item of a SET clause."""

    reads: frozenset[str] = frozenset()
    """The columns that it reads, apart from its own in a recognised form."""
    merge: str = ""
    """Assignments to a column commute if they have the same one: ``+``, a function's name or a constant expression."""
    keeps_inserted: bool = False
    """Whether executing its upsert again leaves the inserted value as it is. The current time counts as unchanged."""
    uses_inserted: bool = False
    """Whether the update takes the column's value from the inserted row, so that an insert and an update agree."""
    operand: Token | None = None
    """Its parameter or literal, if it has a recognised form with exactly one."""


def names(tokens: list[Token]) -> frozenset[str]:
    """Every word that may be a column."""
    return frozenset(unquoted(token.word) for token in tokens if _NAME.fullmatch(token.word))


def read_assignment(column: str, value: list[Token], text: str, is_echo: bool = False) -> Assignment:
    """``text`` is the SQL of ``value``. With ``is_echo``, its operand equals the column's value in the inserted row."""
    form, operands = _form(column, value)
    operand = operands[-1] if len(operands) == 1 else None
    if is_echo and operand:
        form = form.replace("V", "N")
    is_inserted = "N" in form
    if form in ("N", "V") or _OPTIONAL.fullmatch(form):
        is_constant = form == "V" and not PARAMETER.fullmatch(value[0].word)
        return Assignment(frozenset(), text if is_constant else "", is_inserted, is_inserted, operand)
    if _SUM.fullmatch(form):
        return Assignment(merge="+", uses_inserted=is_inserted and "-" not in form, operand=operand)
    if found := _EXTREME.fullmatch(form):
        return Assignment(frozenset(), found[1], is_inserted, is_inserted, operand)
    if is_inserted or "excluded" in names(value) or any(PARAMETER.fullmatch(token.word) for token in value):
        return Assignment(names(value))
    return Assignment(names(value), f"({text})", column not in names(value) and bool(_CLOCK.search(text)))


def _form(column: str, value: list[Token]) -> tuple[str, list[Token]]:
    """The expression as the patterns above spell it, and the tokens that became V."""
    words: list[str] = []
    operands: list[Token] = []
    for token in value:
        if PARAMETER.fullmatch(token.word) or token.word[0] == "'" or token.word.isdecimal():
            words.append("V")
            operands.append(token)
        else:
            words.append("O" if unquoted(token.word) == column else unquoted(token.word))
    form = re.sub(r"excluded \. O|values \( O \)", "N", " ".join(words))
    return re.sub(r"\w+ \. O", "O", form).replace("V . V", "V"), operands
