"""Warns the writer of a value that will not come back equal from a key, a job or a history.

A value is stored in the form in which it is shown, which masks secrets and leaves out excluded fields. A reader cannot
make up for that: any client may have written what it reads, so it must validate as strictly as for a call. The writer
therefore reads its own value back, and compares.

The reader's annotation is not known here, so each object is read as its own class. The check never changes or fails a
write, and logs neither values nor the keys of dictionaries.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator
from functools import lru_cache
from types import GenericAlias, NoneType
from typing import Any, Final

import attrs
import msgspec

from relay.errors import BadBody
from relay.wire import kinds
from relay.wire.bodies import DEPTH_MAX, decode_body, encode_body
from relay.wire.pydantic_bodies import CACHED_TYPES_MAX, belongs_to_pydantic, is_model_class
from relay.wire.type_hints import parts_of
from relay.wire.value_differences import MASKED, SECRET_REMEDY, Difference, compare_values, fields_of_class, is_secret

log = logging.getLogger("relay.values")

WARNINGS_MAX: Final = 20
"""The number of warnings for one class."""

_SCALARS: Final = frozenset((NoneType, bool, int, float, str))
_SEQUENCES: Final = (list, tuple, set, frozenset)
_UNREADABLE_REMEDY: Final = (
    "the class must accept what it writes, so check its aliases, serializers, and excluded and computed fields"
)


@attrs.define
class _ClassRecord:
    """What this process knows about one class.

    Attributes:
        is_read_back: Whether its instances are checked as a whole. If not, the objects in their fields are checked.
        was_sampled: Whether ``check_first_of_class`` has seen an instance.
        reported: The problems that have been logged.
    """

    is_read_back: bool
    was_sampled: bool = False
    reported: set[str] = attrs.Factory(set)


def check_stored_value(value: Any, codec: int = kinds.JSON) -> None:
    """Log a warning, once for each class and field, about what ``value`` loses when it is stored."""
    if codec not in (kinds.JSON, kinds.MSGPACK) or not log.isEnabledFor(logging.WARNING):
        return

    objects = _find_objects(value)
    neighbour = _find_pydantic_class(objects) if len(objects) > 1 else None
    for item in objects:
        if type(item) is bytes and neighbour is None:
            continue
        reported = _record_for(item.__class__).reported
        for problem in _find_problems(item, codec, neighbour):
            if problem not in reported and len(reported) < WARNINGS_MAX:
                reported.add(problem)
                log.warning("a stored %s does not come back equal: %s", type(item).__name__, problem)


def check_first_of_class(value: Any, codec: int) -> None:
    """Check only the first value of each class. This is for a writer that never learns whether a value is stored."""
    record = _record_for(value.__class__)
    if not record.was_sampled:
        record.was_sampled = True
        check_stored_value(value, codec)


@lru_cache(CACHED_TYPES_MAX)
def _record_for(cls: Any) -> _ClassRecord:
    if cls is bytes or belongs_to_pydantic(cls):
        return _ClassRecord(is_read_back=True)
    # An instance of a generic class does not know the types of its fields.
    if not fields_of_class(cls) or getattr(cls, "__parameters__", None):
        return _ClassRecord(is_read_back=False)
    return _ClassRecord(is_read_back=not any(map(_may_have_side_effects, parts_of(cls))))


def _may_have_side_effects(part: Any) -> bool:
    """Return whether creating an instance runs code that, unlike a validator, need not be safe to repeat."""
    return hasattr(part, "__post_init__") or hasattr(part, "__attrs_post_init__")


def _find_objects(value: Any) -> list[Any]:
    """Return the outermost objects in ``value`` that can be read back. The value must have been encoded already."""
    objects = []
    level = [value]
    for _ in range(DEPTH_MAX):
        children: list[Any] = []
        for item in level:
            if type(item) in _SCALARS:
                continue
            if isinstance(item, dict):
                children += item.values()
            elif isinstance(item, _SEQUENCES):
                children += item
            elif _record_for(item.__class__).is_read_back:
                objects.append(item)
            else:
                # msgspec skips the private fields of attrs classes, so those may contain cycles.
                names = [field.name for field in fields_of_class(item.__class__) if not field.name.startswith("_")]
                children += [getattr(item, name, None) for name in names]
        if not children:
            break
        level = children
    return objects


def _find_pydantic_class(objects: list[Any]) -> Any:
    """Return a class because of which pydantic will read all of ``objects``, or None if there is none."""
    samples = {type(item): item for item in objects}
    if len(samples) == 1 or any(issubclass(cls, msgspec.Struct) for cls in samples):
        return None
    return next((cls for cls, item in samples.items() if is_model_class(cls) or is_secret(item)), None)


def _find_problems(item: Any, codec: int, neighbour: Any) -> Iterator[str]:
    """Read ``item`` back, and yield each loss with its remedy."""
    annotation: Any = type(item)
    if neighbour is not None and not is_model_class(annotation):
        # Beside a model, bytes and dataclasses are read by other rules than those by which msgspec writes them.
        annotation = GenericAlias(tuple, (annotation, neighbour | None))
        item = (item, None)

    try:
        body = encode_body(item, codec)
    except BadBody:
        return  # The writer has an encoder of its own, such as that for Django's lazy strings.
    try:
        restored = decode_body(body, codec, annotation)
        if not _are_equal(item, restored):
            yield from map(_describe, compare_values("", item, restored))
    except BadBody as error:
        reason = re.sub(r"\[\d+\]", "[...]", str(error))  # Otherwise each index would get its own warning.
        yield f"it cannot be read ({reason}); {_UNREADABLE_REMEDY}"
    except Exception as error:  # noqa: BLE001 - the application's validator must not fail a write
        yield f"reading it raises {type(error).__name__}; {_UNREADABLE_REMEDY}"


def _are_equal(original: Any, restored: Any) -> bool:
    try:
        return bool(original == restored)
    except (ValueError, RecursionError):
        return False  # Arrays and cycles do not support this shortcut, so they are compared field by field.


def _describe(difference: Difference) -> str:
    for field in difference.fields:
        if field.is_private:
            return f"{field} is a private attribute, which is not written; make it a field"
        if field.is_excluded:
            return f"{field} is excluded, so it is not written; store a model that does not exclude it"
        if field.written_key not in field.read_keys:
            return f"{field} is written as {field.written_key!r}, but not read from there; use one alias for both"

    subject = difference.fields[-1] if difference.fields else "it"
    if difference.change == MASKED:
        return f"{subject} {MASKED}; {SECRET_REMEDY}, or reveal it yourself with a field_serializer"
    remedy = "declare its exact type in a model or struct, and make any serializer and validator reverse each other"
    return f"{subject} {difference.change}; {remedy}"
