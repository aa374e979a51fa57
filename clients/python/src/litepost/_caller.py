"""Finds the application's line that has called this package, for warnings."""

from __future__ import annotations

import sys
import warnings
from types import FrameType
from typing import TypeAlias

SourceLine: TypeAlias = tuple[str, int]
"""A file and a line number."""


def caller_line() -> SourceLine:
    frame, _ = _application_frame()
    return frame.f_code.co_filename, frame.f_lineno


def warn_caller(message: str) -> None:
    _, depth = _application_frame()
    warnings.warn(message, stacklevel=depth)


def _application_frame() -> tuple[FrameType, int]:
    """The first frame outside this package, and its ``stacklevel`` for the function that calls this one."""
    # Creating a frame's object costs time in every enqueue, so this skips those that are known to be ours.
    depth = 2
    frame = sys._getframe(depth)  # pyright: ignore[reportPrivateUsage]
    while frame.f_back and frame.f_globals.get("__name__", "").startswith("litepost."):
        frame = frame.f_back
        depth += 1
    return frame, depth
