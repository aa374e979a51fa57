"""Reads a ``.env`` file by the same rules as the relay. A malformed line leaves only its own variable unset."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from pathlib import Path

_ASSIGNMENT = re.compile(r"[^\S\n]*(?:export[^\S\n]+)?([^\s=#\0]+)(?:[^\S\n]*=|:(?=\s))")
_END = r"(?=[^\S\n]*(?:[\n#]|\Z))"
_QUOTED = {
    "'": (rf"'([^']*)'{_END}", rf"'((?:\\.|[^'\\])*)'{_END}"),
    '"': (rf'"((?:\\.|[^"\\])*)"{_END}', rf'"([^"]*)"{_END}'),
}
_REFERENCE = r"\$\{(?P<braced>[^}:]*)(?::-(?P<default>[^}]*))?\}|\$(?P<bare>[A-Za-z][A-Za-z0-9_]*)"
_ESCAPES = dict(zip("$\\'\"abfnrtv", "$\\'\"\a\b\f\n\r\t\v", strict=True))
_VALUE_LENGTH_MAX = 1 << 20


def read(path: Path, environment: Mapping[str, str]) -> dict[str, str]:
    """The variables of a file, if it exists. In references, ``environment`` overrides earlier lines."""
    if not path.is_file():
        return {}
    data = path.read_bytes()
    text = re.sub(r"\r\n?", "\n", data.decode(json.detect_encoding(data), "replace")).lstrip("\ufeff") + "\n"
    found: dict[str, str | None] = {}
    position = 0
    while position < len(text):
        if (match := _ASSIGNMENT.match(text, position)) and (name := match[1].strip("'")):
            try:
                value, position = _value(text, match.end(), {**found, **environment})
                found[name] = None if "\0" in value or "\ufffd" in value else value
            except ValueError:
                found[name] = None
        position = text.index("\n", position) + 1
    return {name: value for name, value in found.items() if value is not None}


def _value(text: str, start: int, known: Mapping[str, str | None]) -> tuple[str, int]:
    """The value at ``start`` and its end. Raises ``ValueError`` if it is malformed."""
    end = text.index("\n", start)
    line = text[start:end]
    quote = line.lstrip()[:1]
    if quote not in _QUOTED:
        return _expand(re.split(r"\s#", line, maxsplit=1)[0].strip(), r"\$", known), end
    for pattern in _QUOTED[quote]:
        if match := re.compile(pattern, re.DOTALL).match(text, text.index(quote, start)):
            value = match[1].replace("\\'", "'") if quote == "'" else _expand(match[1], r"""[$\\'"abfnrtv]""", known)
            return value, match.end()
    raise ValueError("unbalanced quotes")


def _expand(raw: str, escapes: str, known: Mapping[str, str | None]) -> str:
    def replace(match: re.Match[str]) -> str:
        if match["escape"]:
            return _ESCAPES[match["escape"]]
        value = (
            known.get(match["bare"], match[0]) if match["bare"] else known.get(match["braced"], match["default"] or "")
        )
        if value is None:
            raise ValueError("reference to a malformed variable")
        return value

    value = re.sub(rf"\\(?P<escape>{escapes})|{_REFERENCE}", replace, raw)
    if len(value) > _VALUE_LENGTH_MAX:
        raise ValueError("value too long")
    return value
