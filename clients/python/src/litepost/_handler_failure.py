"""How a failed call is put into words, by the handler's process and by ``deliver`` alike."""

from __future__ import annotations

import builtins
import traceback
from typing import Any

from .errors import Cancelled

_MESSAGE_CHARS_MAX = 2000


def describe(error: BaseException) -> str:
    text = "".join(traceback.format_exception_only(error)).strip()
    # The relay refuses unpaired surrogates.
    return text[:_MESSAGE_CHARS_MAX].encode(errors="replace").decode()


def is_stop(error: BaseException) -> bool:
    """Whether the job has only obeyed a request to stop, perhaps in the tasks of a group."""
    if isinstance(error, getattr(builtins, "BaseExceptionGroup", ())):
        group: Any = error
        return all(map(is_stop, group.exceptions))
    return isinstance(error, Cancelled)
