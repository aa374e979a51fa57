"""Prints the public names of the package `litepost`, with their members and parameters."""

import importlib
import inspect
import pkgutil

import litepost

# Subclasses of SQLMiddleware call _push and _push_many.
ALSO_PUBLIC = ("__init__", "__enter", "__exit", "__aenter", "__aexit", "__call__", "_push")


def is_ours(value):
    return (getattr(value, "__module__", None) or "").partition(".")[0] == "litepost"


def parameters(name, function):
    """Each way to pass each parameter, and whether it may be left out."""
    for position, parameter in enumerate(inspect.signature(function).parameters.values()):
        if parameter.name == "self":
            continue
        if parameter.kind in (parameter.POSITIONAL_ONLY, parameter.POSITIONAL_OR_KEYWORD):
            yield f"{name}({position}: {parameter.name})"
        if parameter.kind is not parameter.POSITIONAL_ONLY:
            yield f"{name}({parameter.name}=)"
        if parameter.default is not parameter.empty:
            yield f"{name}({parameter.name}) is optional"


def describe(name, value):
    yield name
    if inspect.isfunction(value) and is_ours(value):
        yield from parameters(name, value)
    elif inspect.isclass(value) and is_ours(value):
        for base in filter(is_ours, value.__mro__):
            for member in [*vars(base), *inspect.get_annotations(base)]:
                found = getattr(value, member, None)
                found = getattr(found, "__func__", found)
                if not member.startswith("_") or (member.startswith(ALSO_PUBLIC) and is_ours(found)):
                    yield from describe(f"{name}::{member}", found if inspect.isfunction(found) else None)
        if issubclass(value, BaseException):
            yield from (f"{name} is a {base.__name__}" for base in value.__mro__[1:-3])


def public_names():
    found = ["litepost", *(module.name for module in pkgutil.walk_packages(litepost.__path__, "litepost."))]
    for module in (importlib.import_module(name) for name in found if "._" not in name):
        defined = [name for name, value in vars(module).items() if is_ours(value) and not name.startswith("_")]
        for name in getattr(module, "__all__", defined):
            yield from describe(f"{module.__name__}.{name}", getattr(module, name))


print("\n".join(public_names()))
