"""``.env`` files give the same values as in the relay, whose tests read the same cases."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from litepost.compat import _dotenv  # pyright: ignore[reportPrivateUsage]

CASES: list[tuple[str, str | None]] = json.loads(Path(__file__).with_name("dotenv_cases.json").read_text("utf-8"))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
@pytest.mark.parametrize(("text", "expected"), CASES)
def test_value(tmp_path: Path, text: str, expected: str | None, encoding: str) -> None:
    (tmp_path / ".env").write_bytes(text.encode(encoding))
    assert _dotenv.read(tmp_path / ".env", {"OUTER": "outer"}).get("A") == expected
