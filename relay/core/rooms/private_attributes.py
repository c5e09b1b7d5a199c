"""Lets a migration carry the private attributes of the pydantic models in a room's state.

Validation accepts no private attribute, so they are set afterwards, on the model of the same class at the same place.
One that validation recreates is left alone, because it may be an index that refers to the state's own objects.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from functools import lru_cache
from types import GenericAlias
from typing import Any, get_type_hints

from twisted.logger import Logger

from relay.core.rooms.mentions import names_used_by
from relay.rooms import Room
from relay.wire.typed.pydantic_bodies import CACHED_TYPES_MAX
from relay.wire.typed.results.shapes import SCALAR_TYPES
from relay.wire.typed.value_differences import RecordField, compare_values, fields_of_class

log = Logger()

Place = str
"""Says where an attribute is, as in ``['cards'][3]:Card._is_marked``."""


def encode_private_attributes(room_class: type[Room], state: Any, restore: Callable[[], Any]) -> dict[Place, str]:
    """Return the JSON of each attribute that differs in the result of ``restore``, and comes back equal from JSON."""
    attributes = _find_attributes(state)
    if not attributes:
        return {}
    try:
        recreated = _find_attributes(restore())
    except Exception:  # noqa: BLE001 - from the application's validators; the room's check reports it
        return {}

    left_to_room = names_used_by(room_class, "restore")
    state_ids = {id(part) for _, part in _walk(state) if _is_mutable(part)}
    encoded = {}
    for place, (model, field) in attributes.items():
        if place not in recreated or field.name in left_to_room or not hasattr(model, field.name):
            continue
        value = getattr(model, field.name)
        copy, _ = recreated[place]
        if hasattr(copy, field.name) and not any(compare_values("", value, getattr(copy, field.name))):
            continue
        # A copy of one of the state's objects would not follow its changes, and encoding would use up an iterator.
        if any(id(part) in state_ids or isinstance(part, Iterator) for _, part in _walk(value)):
            continue
        if text := _encode_exactly(field, value):
            encoded[place] = text
    return encoded


def set_private_attributes(state: Any, encoded: dict[Place, str]) -> None:
    """Apply the result of ``encode_private_attributes`` to a restored state, which may be of a later version."""
    for place, (model, field) in _find_attributes(state).items():
        if place in encoded:
            try:
                [value] = _list_adapter(field).validate_json(encoded[place])
            except ValueError:
                log.warn("{field} of a restored room is reset, because its type has changed", field=str(field))
            else:
                setattr(model, field.name, value)


def _encode_exactly(field: RecordField, value: Any) -> str:
    """Return the JSON of ``[value]``, or "" if that would not restore it."""
    try:
        adapter = _list_adapter(field)
        text: str = adapter.dump_json([value], by_alias=True, warnings=False).decode()
        return "" if any(compare_values("", [value], adapter.validate_json(text))) else text
    except Exception:  # noqa: BLE001 - from pydantic or the application; the room's check reports the loss
        return ""


@lru_cache(CACHED_TYPES_MAX)
def _list_adapter(field: RecordField) -> Any:
    from pydantic import TypeAdapter

    try:
        annotation: Any = GenericAlias(list, get_type_hints(field.owner)[field.name])
        return TypeAdapter(annotation)
    except Exception:  # noqa: BLE001 - the annotation is missing, unresolved or unknown to pydantic
        return TypeAdapter(list[Any])


def _find_attributes(state: Any) -> dict[Place, tuple[Any, RecordField]]:
    return {
        f"{path}:{field}": (part, field)
        for path, part in _walk(state)
        if getattr(type(part), "__private_attributes__", None)
        for field in fields_of_class(part.__class__)
        if field.is_private
    }


def _is_mutable(part: Any) -> bool:
    return isinstance(part, dict | list | set | deque) or bool(fields_of_class(part.__class__))


def _walk(value: Any) -> Iterator[tuple[str, Any]]:
    """Yield each object in ``value`` once, with its shortest path. Scalars and private attributes are left out."""
    pending = deque([("", value)])
    seen = set()
    while pending:
        path, part = pending.popleft()
        if id(part) in seen:
            continue
        seen.add(id(part))
        yield path, part

        children: list[tuple[Any, Any]]
        if isinstance(part, dict):
            children = list(part.items())
        elif isinstance(part, list | tuple | deque):
            children = list(enumerate(part))
        else:
            names = [field.name for field in fields_of_class(part.__class__) if not field.is_private]
            children = [(name, getattr(part, name, None)) for name in names]
        pending += [(f"{path}[{key!r}]", child) for key, child in children if type(child) not in SCALAR_TYPES]
