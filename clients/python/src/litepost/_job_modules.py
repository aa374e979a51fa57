"""The modules that define the jobs of one ``Jobs`` object.

Invariant: a job can be registered only by code that the handler's process runs too.
"""

from __future__ import annotations

import importlib
import inspect
from collections.abc import Callable, Iterable, Iterator
from pathlib import PurePath
from types import FrameType
from typing import Any, TypeAlias

Namespace: TypeAlias = dict[str, Any]
"""The globals of a module."""


class JobModules:
    """The module that creates the object, and those that it lists."""

    def __init__(self, names: Iterable[str]) -> None:
        if isinstance(names, str):
            raise TypeError("modules must be a list of names, not one string")

        self._names = list(names)
        self._home_names = {namespace.get("__name__") for namespace in _origins()}
        self._are_imported = False

    def import_all(self) -> None:
        """Imports the listed modules, which register their jobs."""
        if self._are_imported:
            return

        for name in self._names:
            importlib.import_module(name)
        self._are_imported = True

    def require_listed(self, function: Callable[..., object], description: str) -> None:
        """Raises ValueError unless the handler's process would register this job or hook too."""
        caller, importer = _origins()
        if self._includes(importer):
            return

        # An application factory or a test registers its jobs after the import.
        owner: Namespace = getattr(inspect.unwrap(function), "__globals__", caller)
        if self._includes(caller) and self._includes(owner):
            return

        module = _import_name(owner if self._includes(caller) else caller)
        raise ValueError(f"the relay would not find {description}; add {module!r} to Jobs(modules=[...])")

    def _includes(self, namespace: Namespace) -> bool:
        name = namespace.get("__name__")
        if name in self._home_names or name in self._names:
            return True

        # A listed module may also be run as a script.
        path = PurePath(namespace.get("__file__") or "")
        return _is_script(namespace) and any(path.match(each.replace(".", "/") + ".py") for each in self._names)


def is_same_definition(earlier: Callable[..., object], later: Callable[..., object]) -> bool:
    """Whether a module has run again: after a failed import, or as a script that is also imported."""
    earlier_code = getattr(inspect.unwrap(earlier), "__code__", None)
    later_code = getattr(inspect.unwrap(later), "__code__", None)
    # Functions that one loop or factory makes share their code object.
    if earlier_code is None or later_code is None or earlier_code is later_code:
        return False

    is_same_file = PurePath(earlier_code.co_filename) == PurePath(later_code.co_filename)
    return is_same_file and earlier_code.co_firstlineno == later_code.co_firstlineno


def _origins() -> tuple[Namespace, Namespace]:
    """The module whose code has called this package, and the module whose import is running that code."""
    frames = list(_application_frames())
    importer = next((frame for frame in frames if frame.f_code.co_name == "<module>"), frames[0])
    return frames[0].f_globals, importer.f_globals


def _application_frames() -> Iterator[FrameType]:
    frame = inspect.currentframe()
    while frame:
        if frame.f_globals.get("__package__") != __package__:
            yield frame
        frame = frame.f_back


def _is_script(namespace: Namespace) -> bool:
    return namespace.get("__name__") in ("__main__", "__mp_main__")


def _import_name(namespace: Namespace) -> str:
    """The name under which the handler's process would import a module."""
    if namespace.get("__spec__"):
        return namespace["__spec__"].name
    return PurePath(namespace.get("__file__") or namespace.get("__name__", "")).stem
