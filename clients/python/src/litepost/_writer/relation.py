"""What it takes for two statements to share a call, although the writer may execute the later one alone.

Invariant: the statements either commute, or executing the later one, then the earlier and the later again, has the
result of executing them once in order. INSERTs count as commuting unless they are known to have the same unique key.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Literal, NamedTuple

from .effect import Shape

__all__ = ["ADDING", "REMOVING", "Keys", "Relation", "frees_keys", "relation"]

ADDING = ("insert", "ignore")
REMOVING = ("delete", "replace")

Keys = tuple[frozenset[str], ...]
"""The columns of each known unique key of a table."""

Rule = Literal["commute", "resend", "alike", "look up", "separate"]


class Relation(NamedTuple):
    """How a later statement depends on an earlier one."""

    rule: Rule
    """For statements that may affect the same row.

    - ``resend``: if the earlier one fails, the later one is sent again.
    - ``alike``: they share a call if the values for which their order matters are equal.
    - ``look up``: the later UPDATE commutes if its row exists, and otherwise has no effect.
    """
    apart: Keys = ()
    """Statements commute if their values differ in each of these sets of columns, and there is one."""


_COMMUTE = Relation("commute")
_SEPARATE = Relation("separate")


def frees_keys(shape: Shape, keys: Keys) -> bool:
    """Whether a unique key that was taken before the statement may be free after it."""
    return shape.kind in (*REMOVING, "other") or not all(map(shape.writes.isdisjoint, keys))


@lru_cache(maxsize=4096)
def relation(earlier: Shape, later: Shape, keys: Keys) -> Relation:
    """``keys`` are those of the later statement's table."""
    kinds = {earlier.kind, later.kind}
    if "other" in kinds:
        return _SEPARATE
    if earlier.name != later.name:
        return _across_tables(earlier, later)
    if kinds <= set(ADDING):
        return _COMMUTE
    changes_key = not all(map((earlier.writes | later.writes).isdisjoint, keys))
    # These hide a conflict with another row's unique value.
    if changes_key and kinds & {"ignore", "replace"}:
        return _SEPARATE
    if later.kind == "update":
        rule = _before_update(earlier, later, keys)
    elif later.kind == "delete":
        rule = _before_delete(earlier, later)
    else:
        rule = _before_insert(earlier, later)
    if "replace" in kinds and not kinds & {"update", "delete"}:
        return Relation(rule, keys if all(key <= earlier.key & later.key for key in keys) else ())
    if earlier.kind == "delete" and later.kind == "ignore":
        return Relation(rule)
    columns = (earlier.key & later.key) - earlier.writes - later.writes
    # A REPLACE also changes the row's other columns, so only a unique key shows that it leaves a row alone.
    if "replace" in kinds and rule == "resend":
        return Relation(rule, tuple(key for key in keys if key <= columns)[:1])
    return Relation(rule, (columns,) if columns else ())


def _across_tables(earlier: Shape, later: Shape) -> Relation:
    # A foreign key may cascade.
    is_at_risk = earlier.kind in REMOVING and later.kind in (*ADDING, "upsert")
    if (is_at_risk and not (later.kind == "upsert" and later.is_repeatable)) or (
        earlier.has_subquery or later.has_subquery
    ):
        return _SEPARATE
    # A trigger may connect them, and a repeat does no harm.
    return Relation("resend") if later.is_repeatable else _COMMUTE


def _reads_the_other(one: Shape, other: Shape) -> bool:
    return bool(one.writes & other.reads or one.reads & other.writes)


def _before_update(earlier: Shape, later: Shape, keys: Keys) -> Rule:
    if earlier.kind == "delete" and not _reads_the_other(earlier, later):
        return "commute"
    if _reads_the_other(earlier, later):
        return "separate"
    shared = (earlier.writes & later.writes) - {column for column, _ in earlier.merges & later.merges}
    if earlier.kind == "update" and not shared:
        return "commute"
    # The row would be added again after its key was changed.
    moves_row = (later.key and later.key <= later.writes) or not all(map(later.writes.isdisjoint, keys))
    if earlier.kind != "update" and moves_row:
        return "separate"
    if later.is_repeatable:
        compares = any(column in shared and merge.isalpha() for column, merge in later.merges)
        return "separate" if compares else "resend"
    if earlier.kind == "update":
        return "alike" if earlier == later else "separate"
    is_identified = any(key <= earlier.key & later.key for key in keys)
    return "look up" if is_identified and not shared and earlier.kind != "replace" else "separate"


def _before_delete(earlier: Shape, later: Shape) -> Rule:
    if earlier.kind in ("update", "delete"):
        return "separate" if _reads_the_other(earlier, later) else "commute"
    # It has to delete the new row as well as the one that the INSERT may have met.
    return "resend" if later.key and later.reads <= later.key <= earlier.key - earlier.writes else "separate"


def _before_insert(earlier: Shape, later: Shape) -> Rule:
    if later.kind == "replace":
        return "separate" if earlier.kind == "insert" else "resend"
    if earlier == later and not _reads_the_other(earlier, later):
        return "alike"
    if earlier.kind == "replace":
        return "resend" if later.is_repeatable else "separate"
    # The DELETE has to remove the new row, or leave it alone, whatever values an earlier row had.
    is_restored = earlier.kind == "delete" and earlier.reads <= earlier.key <= later.key - later.writes
    return "resend" if is_restored and not later.accumulates else "separate"
