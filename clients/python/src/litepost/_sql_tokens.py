"""Splits SQL of any dialect into tokens, so that comments, literals and quoted names are never taken for SQL."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

__all__ = ["Token", "find", "split", "tokenize", "unquoted"]

_TOKEN = re.compile(
    r"""(?P<blank>\s+|--[^\n]*|/\*.*?\*/)
    |'(?:[^']|'')*'|"(?:[^"]|"")*"|`(?:[^`]|``)*`|\[[^\]?]*\]
    |\$(?P<tag>[A-Za-z_]*)\$.*?\$(?P=tag)\$
    |%\(\w+\)s|%s|[?$:@]\w*|\w+|.""",
    re.VERBOSE | re.DOTALL,
)


class Token(NamedTuple):
    """A word, literal, parameter or sign. ``word`` is in upper case."""

    word: str
    start: int
    end: int
    depth: int
    """Parentheses have the depth of their surroundings."""


def tokenize(sql: str) -> list[Token]:
    """The tokens, without comments and white space."""
    tokens: list[Token] = []
    depth = 0
    for found in _TOKEN.finditer(sql):
        if found["blank"] is None:
            word = found[0].upper()
            depth -= word == ")"
            tokens.append(Token(word, found.start(), found.end(), depth))
            depth += word == "("
    return tokens


def find(tokens: list[Token], words: Sequence[str], start: int = 0) -> int:
    """The index of the first of the words outside parentheses, or the number of tokens."""
    found = (at for at in range(start, len(tokens)) if tokens[at].depth == 0 and tokens[at].word in words)
    return next(found, len(tokens))


def split(tokens: list[Token], depth: int) -> list[list[Token]]:
    """Splits a list at its commas."""
    items: list[list[Token]] = [[]]
    for token in tokens:
        if token.word == "," and token.depth == depth:
            items.append([])
        else:
            items[-1].append(token)
    return items


def unquoted(name: str) -> str:
    """A name without quotes, in lower case."""
    return re.sub(r"""["`'\[\]]""", "", name).lower()
