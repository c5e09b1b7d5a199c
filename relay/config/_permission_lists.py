"""The flat form of permissions, in which each list has a dotted name such as ``deny.publish``.

``Permit`` is the only declaration of the lists. The admin API and the command line derive theirs from it.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from msgspec import inspect

from relay.config.auth import Permit


def _list_names(type_info: inspect.Type, path: tuple[str, ...] = ()) -> Iterator[str]:
    if isinstance(type_info, inspect.Metadata):
        type_info = type_info.type
    if isinstance(type_info, inspect.StructType):
        for field in type_info.fields:
            yield from _list_names(field.type, (*path, field.name))
    else:
        yield ".".join(path)


LIST_NAMES: Final = tuple(_list_names(inspect.type_info(Permit)))


def nest_lists(lists: Mapping[str, Sequence[str]]) -> dict[str, Any]:
    """Convert lists with dotted names to the nested form that tokens and the configuration use."""
    nested: dict[str, Any] = {}
    for name, patterns in lists.items():
        section, _, action = name.rpartition(".")
        parent = nested.setdefault(section, {}) if section else nested
        parent[action] = list(patterns)
    return nested
