"""One statement event on its way to a writer: its SQL, its bind values and what is known about it."""

from __future__ import annotations

import json
import math
import re
from base64 import b64decode
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime, timezone
from decimal import Decimal
from typing import Any, Literal, cast
from uuid import UUID

from .._inject import Insert
from .effect import UNKNOWN, Effect

__all__ = ["Entry", "decode_args", "read_statement"]

_NESTED = frozenset((dict, list))
_UPDATE = re.compile(r"\bUPDATE\b", re.IGNORECASE)
_FLOATS = {"nan": math.nan, "inf": math.inf, "-inf": -math.inf}


@dataclass(slots=True, eq=False)
class Entry:
    """An event of the current batch."""

    event: dict[str, Any]
    origin: str
    part: int
    """Which of the relay's deliveries it belongs to. Order matters only within one."""
    ordering: str = "key"
    """That of its lane."""
    is_out_of_order: bool = False
    """Whether it comes from a blocked ordering group."""
    is_appended: bool = False
    """Whether it is a replay, or the copy of an event that was held."""
    may_repeat: bool = False
    """Whether its table has ``resend_in_doubt``."""
    sql: str = ""
    args: Any = None
    effect: Effect = UNKNOWN
    insert: Insert | None = None
    """Set if the row is to carry a number."""
    number: int | None = None
    done: bool = False
    doubtful: bool = False
    """It may have been executed."""
    is_in_doubt: bool = False
    """It runs at most once, and nothing shows whether it has."""
    precedes_doubt: bool = False
    """It is in doubt, and its ordering group goes on until a later statement that is."""
    is_reported: bool = False
    """It was rejected because it is in doubt."""
    checked: bool = False
    """Since it was last sent, no other row was found to have its number."""
    was_absent: bool = False
    """Its numbered row was not found after a call that had lost its answer."""
    has_twin: bool = False
    """It lost its number to a similar row, which is its own if their unique keys conflict."""
    updated: bool = False
    """A later statement of its call may have changed its row."""
    rebuilds: bool = False
    """It overtook a statement that failed, and is executed again even if its row is there."""
    inherited: bool = False
    """sqloutbox may have executed it."""
    history: Literal["fresh", "unproven", "attempted"] = "fresh"
    """Whether sqloutbox's daemon worked on the queue while the row was in it: no, unknown or yes."""
    failed: bool = False
    """It was rejected before, and is sent alone."""
    raised: int = 0
    """How often it failed alone, with an unknown outcome."""
    collisions: int = 0
    batch_error: str = ""
    """The error that made it doubtful."""
    failure: dict[str, Any] | None = None
    """Its outcome, if it is rejected."""
    dropped: bool = False
    """It becomes a dead letter at once, and later statements do not wait for that."""

    @property
    def is_settled(self) -> bool:
        """Whether it will not be sent again."""
        return self.done or self.dropped

    @property
    def may_arrive_late(self) -> bool:
        """Whether its row was not found, although the call that sent it may still have been running."""
        return self.was_absent and self.number is not None and not (self.done or self.failure)

    @property
    def is_harmless_to_repeat(self) -> bool:
        """Whether executing it twice has the result of executing it once, by its nature or because of its number."""
        shape = self.effect.shape
        return shape.is_repeatable or (self.number is not None and shape.kind == "insert")

    @property
    def runs_at_most_once(self) -> bool:
        """Whether it is sent again only if it was not executed: an increment, or a statement that is not understood."""
        shape = self.effect.shape
        if self.may_repeat:
            return False
        if shape.kind != "other":
            return shape.accumulates

        # A number shows whether an INSERT has arrived, unless it has updated another row.
        return self.number is None or self.insert is None or bool(_UPDATE.search(self.insert.tail))

    @property
    def ordering_group(self) -> tuple[object, ...]:
        """Equal for the entries that the relay keeps in order."""
        if self.ordering == "none":
            return self.part, "event", self.event["seq"]
        key = self.event.get("key") if self.ordering == "key" else None
        return (self.part, "topic", self.event["topic"]) if key is None else (self.part, "key", key)

    def reject_as_ambiguous(self) -> None:
        """Makes it a dead letter: executing it may repeat a statement, and skipping it may lose one."""
        finding = (
            f"the row has the outbox_seq of a statement after this UPDATE ({self.sqloutbox_seq()}), and sqloutbox did "
            "not record whether the UPDATE succeeded"
            if self.history == "attempted"
            else f"the table has a matching row for outbox_seq = {self.sqloutbox_seq()}: either sqloutbox applied this "
            "statement in its first batch, or an earlier file used the number"
        )
        self.reject_for_review(finding)

    def reject_for_review(self, finding: str) -> None:
        """Makes it a dead letter that tells the operator what to check."""
        message = (
            f"{finding}; check the row, and replay this dead letter if the statement was not applied, "
            "otherwise discard it"
        )
        self.failure = {"rejected": message, "code": "outbox_seq", "permanent": True}

    def sqloutbox_seq(self) -> int:
        """The number that sqloutbox gave the row; 0 if it was enqueued by litepost."""
        headers: object = self.event.get("headers")
        number = cast("dict[str, Any]", headers).get("sqloutbox-seq") if isinstance(headers, dict) else None
        return number if type(number) is int and 0 < number < 2**62 else 0


def _timestamp(text: str) -> datetime:
    # Python 3.10 reads fractions of three or six digits only; RFC 3339 has any number of them.
    text = re.sub(r"\.(\d+)", lambda found: f".{found[1][:6]:0<6}", text.replace("Z", "+00:00"), count=1)
    return datetime.fromisoformat(text).astimezone(timezone.utc)


_TAGS: dict[str, Callable[[Any], Any]] = {
    "$blob": b64decode,
    "$float": _FLOATS.__getitem__,
    "$decimal": Decimal,
    "$timestamp": _timestamp,
    "$uuid": UUID,
    "$json": lambda document: document,
}


def _value(value: Any) -> Any:
    if isinstance(value, dict):
        tagged = cast("dict[str, Any]", value)
        if len(tagged) == 1:
            ((tag, inner),) = tagged.items()
            if tag in _TAGS:
                return _TAGS[tag](inner)
        raise ValueError(f"{json.dumps(tagged)[:80]} is no bind value")
    if isinstance(value, list):
        raise ValueError("an array is no bind value")
    return value


def decode_args(args: Any) -> Any:
    """The bind values of a statement event as Python objects: a list, or a dict for named ones."""
    if isinstance(args, dict):
        return {name: _value(value) for name, value in cast("dict[str, Any]", args).items()}
    if isinstance(args, list):
        return [_value(value) for value in cast("list[Any]", args)]
    raise ValueError("args must be an array or an object")


def read_statement(event: dict[str, Any]) -> tuple[str, Any]:
    """The SQL and the bind values of an event."""
    try:
        text: object = event["payload"]["sql"]
        args: list[Any] = event["payload"]["args"]
        # The usual case, which has nothing to decode.
        if event["type"] == "sql" and type(text) is str and type(args) is list and _NESTED.isdisjoint(map(type, args)):
            return text, args
    except (LookupError, TypeError):
        pass
    if event.get("type") != "sql":
        raise ValueError(f"the event's type is {event.get('type')!r}; a writer executes statement events (type 'sql')")
    payload = event.get("payload")
    if not isinstance(payload, dict):
        raise ValueError("the payload is no statement: a JSON object with sql and args")
    fields = cast("dict[str, Any]", payload)
    sql = fields.get("sql")
    if not isinstance(sql, str):
        raise ValueError("the payload of a statement needs sql, a text")
    return sql, decode_args(fields.get("args", []))
