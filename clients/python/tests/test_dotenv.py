"""``.env`` files give the same values as in the relay, whose tests read the same cases."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from litepost.compat import _dotenv  # pyright: ignore[reportPrivateUsage]

CASES: list[tuple[str, str | None]] = json.loads(Path(__file__).with_name("dotenv_cases.json").read_text("utf-8"))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(("text", "expected"), CASES)
def test_value(tmp_path: Path, text: str, expected: str | None, encoding: str) -> None:
    # The encoding decides whether the file has a byte order mark.
    (tmp_path / ".env").write_bytes(text.removeprefix("\ufeff").encode(encoding))
    assert _dotenv.read(tmp_path / ".env", {"OUTER": "outer"}).get("A") == expected


def test_an_invalid_byte_spoils_only_its_variable(tmp_path: Path) -> None:
    (tmp_path / ".env").write_bytes("A=1\r\nB=café\r\nC=3".encode("cp1252"))
    assert _dotenv.read(tmp_path / ".env", {}) == {"A": "1", "C": "3"}
