"""The event as a producer gives it, and the row it becomes.

Used by every way of writing. Invariant: what has one right reading is accepted, everything else raises here; what an
event may look like beyond its Python types is decided by the guards in the database alone.
"""

from __future__ import annotations

import os
import time
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from enum import Enum
from typing import Any, ClassVar, Literal, NamedTuple, Protocol, TypeAlias, cast
from uuid import UUID

from ._json import dumps, is_record
from .errors import EventRefused
from .statement import STATEMENT_TYPE, Args, check_text, encode_statement

__all__ = ["Enqueued", "Event", "Key", "Payload", "Time", "Version", "statement_event"]


class _Dataclass(Protocol):
    __dataclass_fields__: ClassVar[dict[str, Any]]


class _PydanticModel(Protocol):
    def model_dump(self, *, mode: Literal["json"]) -> Any: ...


Payload: TypeAlias = (
    "str | bytes | bytearray | memoryview | dict[str, Any] | list[Any] | Enum | _Dataclass | _PydanticModel"
)
"""str is stored as TEXT, bytes as BLOB; a dict, list, dataclass or Pydantic model as JSON; an enum as its value."""

Key: TypeAlias = "str | int | UUID"
"""The ordering key: the id of the aggregate the event is about."""

Time: TypeAlias = "datetime | timedelta | int"
"""A datetime with a time zone, a timedelta from the time of the enqueue, or milliseconds since the Unix epoch."""

Version: TypeAlias = "int | Literal['next']"
"""The aggregate's version: given, or ``"next"`` to have one assigned above the latest of the topic and key."""

Row: TypeAlias = "tuple[str, str, str | None, str, str | bytes, str | None, int | Literal['next'] | None, str | None, str | None, int, int | None, int | None]"  # noqa: E501

INSERT = (
    "INSERT INTO main.litepost_outbox (id, topic, key, type, payload, headers, version, dedup_key, source, created_at, "
    "deliver_after, expires_at) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
)
"""The contract's INSERT, in the order of :meth:`Event.row`. ``main.``: a temporary table could shadow the bare name."""

_INSERT_FEW = (
    "INSERT INTO main.litepost_outbox (id, topic, key, type, payload, source, created_at) VALUES (?, ?, ?, ?, ?, ?, ?)"
)

INSERT_NEXT = (
    "INSERT INTO main.litepost_outbox (id, topic, key, type, payload, headers, dedup_key, source, created_at, "
    "deliver_after, expires_at, version) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, "
    "(SELECT coalesce(max(version), 0) + 1 FROM main.litepost_version WHERE topic = ? AND key = ?)) "
    "RETURNING seq, version"
)
"""The same where the version is assigned: for :func:`next_values`."""


def insert(row: Row) -> tuple[str, tuple[Any, ...]]:
    """:data:`INSERT` and its values, or a shorter one that says the same: sqlite3 seeks an adapter for each None."""
    id, topic, key, type, payload, headers, version, dedup_key, source, now, deliver_after, expires_at = row
    if headers is None and version is None and dedup_key is None and deliver_after is None and expires_at is None:
        return _INSERT_FEW, (id, topic, key, type, payload, source, now)
    return INSERT, row


def next_values(row: Row) -> tuple[Any, ...]:
    """The values for :data:`INSERT_NEXT`."""
    return (*row[:6], *row[7:], row[1], row[2])


_EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)
# A random digit with the two bits of the UUID's variant set.
_VARIANT = dict(zip("0123456789abcdef", "89ab" * 4, strict=True))
_INT_MIN, _INT_MAX = -(2**63), 2**63 - 1
_YEAR_2000_MS = 946_684_800_000
# The SQL contract reads these numbers as seconds, from 2001 on.
_SECONDS_MIN, _SECONDS_MAX = 10**9, 10**11 - 1


class Enqueued(NamedTuple):
    """What became of an event that was accepted."""

    seq: int | None
    """Its position in the log; None when it was a duplicate, and on PostgreSQL, where the relay assigns it later."""
    id: str | None
    """The id it was written under; None when it was a duplicate."""
    version: int | None = None
    """Its version, given or assigned; None when it has none or was a duplicate."""

    @property
    def duplicate(self) -> bool:
        """Whether an event of the topic with the same ``dedup_key`` was there already, so that nothing was added."""
        return self.id is None


def make_id() -> tuple[str, int]:
    """A UUID version 7 (RFC 9562), and the time it was made in milliseconds.

    The random bits come from the kernel each time: a generator's state would be copied by fork().
    """
    ms = time.time_ns() // 1_000_000
    h = (max(ms, 0).to_bytes(6, "big") + os.urandom(10)).hex()
    return f"{h[:8]}-{h[8:12]}-7{h[13:16]}-{_VARIANT[h[16]]}{h[17:20]}-{h[20:]}", ms


@dataclass(frozen=True)
class Event:
    """One event, for ``enqueue_many``. The fields are those of ``enqueue``."""

    topic: str
    payload: Payload
    key: Key | None = None
    type: str = ""
    headers: Mapping[str, Any] | None = None
    version: Version | None = None
    dedup_key: str | None = None
    source: str | None = None
    deliver_after: Time | None = None
    expires_at: Time | None = None
    id: str | UUID | None = None

    def row(self) -> Row:
        """The values for :data:`INSERT`, with an id made now unless the event brings one."""
        return make_row(
            self.topic,
            self.payload,
            self.key,
            self.type,
            self.headers,
            self.version,
            self.dedup_key,
            self.source,
            self.deliver_after,
            self.expires_at,
            self.id,
        )


def make_row(
    topic: str,
    payload: Payload,
    key: Key | None,
    type: str,
    headers: Mapping[str, Any] | None,
    version: Version | None,
    dedup_key: str | None,
    source: str | None,
    deliver_after: Time | None,
    expires_at: Time | None,
    id: str | UUID | None,
) -> Row:
    """:meth:`Event.row` without the event: to make a frozen dataclass costs more than all of this."""
    made, now = make_id()
    return (
        made if id is None else _text(str(id) if isinstance(id, UUID) else id, "id"),
        _topic(topic),
        None if key is None else _key(key),
        _text(type, "type"),
        _payload(payload),
        None if headers is None else _headers(headers),
        None if version is None else _version(version),
        None if dedup_key is None else _text(dedup_key, "dedup_key") or None,
        None if source is None else _text(source, "source"),
        now,
        None if deliver_after is None else _time(deliver_after, "deliver_after", now),
        None if expires_at is None else _time(expires_at, "expires_at", now),
    )


def to_millis(stored: int | None) -> int:
    """A stored time in milliseconds, or 0 for none. As in the SQL contract, a number's size gives its unit."""
    stored = stored or 0
    if 10**9 <= stored < 10**11:
        return stored * 1000
    if 12 * 10**14 <= stored < 4 * 10**15:
        return stored // 10**3
    if 12 * 10**17 <= stored < 4 * 10**18:
        return stored // 10**6
    return stored


def _topic(topic: str) -> str:
    text = _text(topic, "topic")
    # The database's triggers must accept litepost's own events, so they cannot check this.
    if text.startswith("$litepost."):
        raise EventRefused("topics that start with $litepost. are reserved")
    return text


def statement_event(
    table: str,
    sql: str,
    args: Args | None = None,
    *,
    key: Key | None = None,
    headers: Mapping[str, Any] | None = None,
    version: Version | None = None,
    dedup_key: str | None = None,
    source: str | None = None,
    deliver_after: Time | None = None,
    expires_at: Time | None = None,
    id: str | UUID | None = None,
) -> Event:
    """A statement event for ``enqueue_many``: the topic is the table."""
    payload = encode_statement(sql, args)
    return Event(
        table, payload, key, STATEMENT_TYPE, headers, version, dedup_key, source, deliver_after, expires_at, id
    )


# The values come from callers without a type checker, too.
def _text(value: Any, what: str) -> str:
    if not isinstance(value, str):
        raise TypeError(f"{what} must be a str, not {type(value).__name__}")
    check_text(value, what)
    return value


def _key(value: Any) -> str:
    if isinstance(value, str):
        return _text(value, "key")
    if isinstance(value, UUID):
        return str(value)
    if isinstance(value, int) and not isinstance(value, bool):
        # str() of an enum is its name in some versions of Python and its value in others.
        return int.__repr__(value)
    raise TypeError(f"key must be a str, an int or a UUID, not {type(value).__name__}")


def _payload(value: Any) -> str | bytes:
    if isinstance(value, str):
        check_text(value, "payload")
        return value
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(cast(bytes, value))
    if isinstance(value, (dict, list)):
        return _document(value, "payload")
    if isinstance(value, Enum):
        return _payload(value.value)
    if is_record(value):
        return _document(value, "payload")
    raise TypeError(
        "payload must be a str, bytes, or a dict, list, dataclass or Pydantic model for JSON, "
        f"not {type(value).__name__}; serialise it yourself"
    )


def _document(value: Any, what: str) -> str:
    try:
        text = dumps(value)
    except (TypeError, ValueError, RecursionError) as error:
        raise type(error)(f"{what}: {error}") from None
    check_text(text, what)
    return text


def _headers(value: Any) -> str:
    if not isinstance(value, Mapping):
        raise TypeError(f"headers must be a mapping, not {type(value).__name__}")
    document: dict[str, Any] = {}
    for name, content in value.items():  # pyright: ignore[reportUnknownVariableType] - checked here
        document[_text(name, "the name of a header")] = content
    return _document(document, "headers")


def _integer(value: Any, what: str) -> int:
    if not isinstance(value, int) or isinstance(value, bool):
        raise TypeError(f"{what} must be an int, not {type(value).__name__}")
    if not _INT_MIN <= value <= _INT_MAX:
        raise OverflowError(f"{what} does not fit in 64 bits")
    return value


def _version(value: Any) -> Version:
    return "next" if value == "next" else _integer(value, "version")


def _time(value: Any, what: str, now_ms: int) -> int:
    if isinstance(value, timedelta):
        value = _EPOCH + timedelta(milliseconds=now_ms) + value
    if isinstance(value, datetime):
        if value.utcoffset() is None:
            raise TypeError(f"{what} needs a time zone: datetime.now(timezone.utc), for example")
        since = value - _EPOCH
        # Integer arithmetic: a float would round the millisecond.
        return (since.days * 86_400 + since.seconds) * 1000 + since.microseconds // 1000
    if isinstance(value, int) and not isinstance(value, bool):
        if 0 < value < _YEAR_2000_MS and not _SECONDS_MIN <= value <= _SECONDS_MAX:
            raise ValueError(
                f"{what} is a time before the year 2000, because a number counts from the Unix epoch; "
                f"for an hour from now, write {what}=timedelta(hours=1)"
            )
        return _integer(value, what)
    raise TypeError(
        f"{what} must be a datetime with a time zone, a timedelta, or int milliseconds since the Unix epoch, "
        f"not {type(value).__name__}"
    )
