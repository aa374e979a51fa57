"""The writer that sqloutbox ships for Turso and libSQL, on the standard library's HTTP client.

It speaks version 2 of Hrana over HTTP. Invariant: the token is sent only to the configured address.
"""

from __future__ import annotations

import asyncio
import json
import math
import re
import urllib.error
import urllib.request
from base64 import b64decode, b64encode
from collections.abc import Mapping
from typing import Any, cast

from .._sql_tokens import tokenize

__all__ = ["TursoWriter"]

_TIMEOUT_S = 30
# Each statement commits by itself, and the answer comes only after the last one.
_TIMEOUT_PER_STATEMENT_S = 0.2
# sqld parses every step of a batch before it runs any, and refuses the whole batch with one of these codes.
_PARSE_ERRORS = ("SQL_PARSE_ERROR", "SQL_NO_STATEMENT", "SQL_MANY_STATEMENTS")


class TursoWriter:
    """Executes statements on a Turso or libSQL database, one request per batch."""

    def __init__(self, db_url: str, db_token: str) -> None:
        self._url = re.sub("^libsql:", "https:", db_url).rstrip("/") + "/v2/pipeline"
        self._token = db_token
        self._closes = True

    async def write_batch(self, stmts: list[tuple[str, list[Any]]]) -> list[dict[str, Any]]:
        """Returns one result per statement. Raises if the request as a whole fails."""
        requests = [{"type": "execute", "stmt": _statement(sql, args)} for sql, args in stmts]
        if not requests:
            return []
        results = await asyncio.to_thread(self._execute, requests)
        return [_result(result) for result in results[: len(stmts)]]

    async def _write_until_error(self, statements: list[tuple[str, list[Any]]]) -> list[dict[str, Any]]:
        """As ``write_batch``, but executes nothing after a statement that fails. Only the writer's host calls it."""
        return await self._run_batch(_chained_steps(statements))

    async def _write_atomically(self, statements: list[tuple[str, list[Any]]]) -> list[dict[str, Any]]:
        """As ``_write_until_error``, in one transaction. If a statement fails, each result has its error."""
        steps = _chained_steps([("BEGIN IMMEDIATE", []), *statements, ("COMMIT", [])])
        is_uncommitted = {"type": "not", "cond": {"type": "ok", "step": len(steps) - 1}}
        needs_rollback = {"type": "and", "conds": [{"type": "ok", "step": 0}, is_uncommitted]}

        results = await self._run_batch([*steps, {"stmt": _statement("ROLLBACK", []), "condition": needs_rollback}])
        failure = next((result for result in results if not result["ok"]), None)
        return [failure] * len(statements) if failure else results[1:-1]

    async def _run_batch(self, steps: list[dict[str, Any]]) -> list[dict[str, Any]]:
        answer, *_ = await asyncio.to_thread(self._execute, [{"type": "batch", "batch": {"steps": steps}}])
        if answer["type"] == "ok":
            return _step_results(answer["response"]["result"])
        if answer["error"].get("code") in _PARSE_ERRORS:
            return [_failure(answer["error"])] * len(steps)

        # Any of the steps may have been committed, which a failed result would deny.
        raise RuntimeError(answer["error"]["message"])

    def _execute(self, requests: list[dict[str, Any]]) -> list[dict[str, Any]]:
        if self._closes:
            try:
                return self._post([*requests, {"type": "close"}])
            except urllib.error.HTTPError as error:
                # tursodb has no streams to close. It has not parsed the request, so nothing was executed.
                with error:
                    if b"unknown variant `close`" not in error.read(1024):
                        raise
                self._closes = False
        return self._post(requests)

    def _post(self, requests: list[dict[str, Any]]) -> list[dict[str, Any]]:
        if not self._url.startswith(("https://", "http://")):
            raise ConnectionError("db_url must start with libsql://, https:// or http://")
        body = json.dumps({"requests": requests}).encode()
        request = urllib.request.Request(self._url, body, {"Content-Type": "application/json"})  # noqa: S310
        request.add_unredirected_header("Authorization", f"Bearer {self._token.strip()}")

        timeout = _TIMEOUT_S + _TIMEOUT_PER_STATEMENT_S * sum(map(_count_statements, requests))
        with urllib.request.urlopen(request, timeout=timeout) as response:  # noqa: S310 - the scheme is checked
            return json.load(response)["results"]


def _chained_steps(statements: list[tuple[str, list[Any]]]) -> list[dict[str, Any]]:
    """Steps of which each runs only if the one before it has succeeded."""
    steps: list[dict[str, Any]] = [{"stmt": _statement(sql, args)} for sql, args in statements]
    for previous_index, step in enumerate(steps[1:]):
        step["condition"] = {"type": "ok", "step": previous_index}
    return steps


def _count_statements(request: dict[str, Any]) -> int:
    if request["type"] == "batch":
        return len(request["batch"]["steps"])
    return int(request["type"] == "execute")


def _statement(sql: str, args: Any) -> dict[str, Any]:
    if isinstance(args, Mapping):
        sql, args = _positional(sql, cast("Mapping[str, Any]", args))
    return {"sql": sql, "args": [_encode(value) for value in args]}


def _positional(sql: str, named: Mapping[str, Any]) -> tuple[str, list[Any]]:
    """Replaces named parameters, to which tursodb would bind NULL."""
    values = {name.lstrip(":@$"): value for name, value in named.items()}
    marks = [token for token in tokenize(sql) if re.fullmatch(r"[:@$]\w+", token.word)]
    names = [sql[mark.start + 1 : mark.end] for mark in marks]
    if missing := [name for name in names if name not in values]:
        raise ValueError(f"no value for the parameter {missing[0]}")
    for mark in reversed(marks):
        sql = f"{sql[: mark.start]}?{sql[mark.end :]}"
    return sql, [values[name] for name in names]


def _encode(value: Any) -> dict[str, Any]:
    if value is None:
        return {"type": "null"}
    if isinstance(value, int):
        return {"type": "integer", "value": str(int(value))}
    if isinstance(value, float):
        if not math.isfinite(value):
            raise ValueError(f"Turso's protocol cannot carry the float {value}")
        return {"type": "float", "value": value}
    if isinstance(value, bytes):
        return {"type": "blob", "base64": b64encode(value).decode().rstrip("=")}
    if not isinstance(value, (list, dict)):
        return {"type": "text", "value": value.isoformat() if hasattr(value, "isoformat") else str(value)}
    # sqloutbox's writer passed arguments on unchanged, so its users wrote the protocol's typed values themselves.
    typed = cast("dict[str, Any]", value) if isinstance(value, dict) else {}
    if typed.get("type") in ("null", "integer", "float", "text", "blob") and set(typed) <= {"type", "value", "base64"}:
        return typed
    return {"type": "text", "value": json.dumps(value)}


def _decode(value: dict[str, Any]) -> Any:
    if value["type"] == "blob":
        return b64decode(value["base64"] + "==")
    return int(value["value"]) if value["type"] == "integer" else value.get("value")


def _result(result: dict[str, Any]) -> dict[str, Any]:
    return _success(result["response"]["result"]) if result["type"] == "ok" else _failure(result["error"])


def _step_results(batch_result: dict[str, Any]) -> list[dict[str, Any]]:
    """The results of the steps before the first one that was skipped."""
    results: list[dict[str, Any]] = []
    for executed, error in zip(batch_result["step_results"], batch_result["step_errors"], strict=True):
        if error is not None:
            results.append(_failure(error))
        elif executed is not None:
            results.append(_success(executed))
        else:
            break
    return results


def _success(executed: dict[str, Any]) -> dict[str, Any]:
    rows = [[_decode(value) for value in row] for row in executed.get("rows", ())]
    return {"ok": True, "rows_affected": executed.get("affected_row_count", 0), "rows": rows}


def _failure(error: dict[str, Any]) -> dict[str, Any]:
    return {"ok": False, "rows_affected": 0, "error": error["message"]}
