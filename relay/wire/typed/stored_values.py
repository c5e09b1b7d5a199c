"""Warns the writer of a value that will not come back equal from a key, a job or a history.

A value is stored in the form in which it is shown, which masks secrets and leaves out excluded fields. A reader cannot
make up for that: any client may have written what it reads, so it must validate as strictly as for a call. The writer
therefore reads its own value back, and compares. Where the program could notice that, because that would run its
code or the value is large, the losses are predicted from the class's declarations instead. Prediction cannot
replace reading back: it misses an ambiguous union and a type that cannot be decoded, and suspects every serializer.

The reader's annotation is not known here, so each object is read as its own class. The check never changes or fails a
write, and logs neither values nor the keys of dictionaries.

Prediction is used for a class with validators, discriminators, initializers or default factories of its own, and for
one of which an instance has exceeded 16 KiB. It is also used for an object with serializers or computed fields that is
inside a collection, or comes from ``relay.backend`` or a room's ``save``. It does not notice what a validator changes.

The check is not complete. It looks at the first 200 items of a collection, and at four objects of each class. Of a
generic struct or standard dataclass, it checks only the objects in the fields. A publisher with ``ack=False`` has only
its first value of each class checked, and all lists count as one class. A client or ``Backend`` does not notice that a
channel's rule retains a message. Last wills, a job's progress and result, and the values for ``node.operate`` and
``Backend.request`` are not checked.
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
from relay.wire.bodies import decode_body, encode_body
from relay.wire.typed.costly_bodies import trusted_values
from relay.wire.typed.declared_losses import PARTS_MAX, REFUSED, SERIALIZED, first_items, predict_losses
from relay.wire.typed.decoding_hooks import has_decoding_hooks, has_encoding_hooks
from relay.wire.typed.pydantic_bodies import CACHED_TYPES_MAX, belongs_to_pydantic, is_model_class
from relay.wire.typed.value_differences import (
    MASKED,
    SECRET_REMEDY,
    Difference,
    compare_values,
    fields_of_class,
    is_secret,
)

log = logging.getLogger("relay.values")

WARNINGS_MAX: Final = 20
"""The number of warnings for one class."""
INSTANCES_MAX: Final = 4
"""The number of instances of one class that are checked in one value."""
READ_BACK_BYTES_MAX: Final = 16 * 1024

_SCALARS: Final = frozenset((NoneType, bool, int, float, str))
_COLLECTIONS: Final = (dict, list, tuple, set, frozenset)
_UNREADABLE_REMEDY: Final = (
    "the class must accept what it writes, so check its aliases, serializers, and excluded and computed fields"
)


class _TooLarge(Exception):
    """Reading an object back would delay its writer."""


@attrs.define
class _ClassRecord:
    """What this process knows about one class.

    Attributes:
        is_checked: Whether its instances are checked as a whole. If not, the objects in their fields are checked.
        is_read_back: Whether that check decodes them. If not, it predicts their losses. None until first use.
        may_encode: Whether that check may encode them, because that runs none of the application's code.
        was_sampled: Whether ``check_first_of_class`` has seen an instance.
        was_argument: Whether ``check_argument`` has seen an instance.
        reported: The problems that have been logged.
    """

    is_checked: bool
    is_read_back: bool | None = None
    may_encode: bool = False
    was_sampled: bool = False
    was_argument: bool = False
    reported: set[str] = attrs.Factory(set)


def check_stored_value(value: Any, codec: int = kinds.JSON, body: bytes | None = None) -> None:
    """Log a warning, once for each class and field, about what ``value`` loses when it is stored.

    ``body`` is the encoded value, if the writer has it.
    """
    if codec not in (kinds.JSON, kinds.MSGPACK) or not log.isEnabledFor(logging.WARNING):
        return

    try:
        objects = _find_objects(value)
        neighbour = _find_pydantic_class(objects) if len(objects) > 1 else None
        for item in objects:
            if type(item) is not bytes or neighbour is not None:
                _check_object(item, codec, neighbour, body if item is value else None)
    except Exception as error:  # noqa: BLE001 - a mere diagnosis must not fail a write, which may have happened already
        _warn_once(value, "cannot be checked", f"inspecting it raises {type(error).__name__}")


def check_first_of_class(value: Any, codec: int, body: bytes) -> None:
    """Check only the first value of each class. This is for a writer that never learns whether a value is stored."""
    record = _record_for(value.__class__)
    if not record.was_sampled:
        record.was_sampled = True
        check_stored_value(value, codec, body)


def check_argument(value: Any) -> None:
    """Warn if a call's argument has a secret, whose asterisks the handler may store. Each class is checked once."""
    record = _record_for(value.__class__)
    if record.was_argument:
        return
    record.was_argument = True
    try:
        problems = {_describe(difference) for difference in predict_losses(value) if difference.change == MASKED}
    except Exception as error:  # noqa: BLE001 - a mere diagnosis must not fail a call
        problems = {f"inspecting it raises {type(error).__name__}"}
    for problem in sorted(problems):
        log.warning("a call's %s may not arrive equal: %s", type(value).__name__, problem)


@lru_cache(CACHED_TYPES_MAX)
def _record_for(cls: Any) -> _ClassRecord:
    if cls is bytes or belongs_to_pydantic(cls):
        return _ClassRecord(is_checked=True)
    # An instance of a generic class does not know the types of its fields.
    return _ClassRecord(is_checked=bool(fields_of_class(cls)) and not getattr(cls, "__parameters__", None))


def _check_object(item: Any, codec: int, neighbour: Any, body: bytes | None) -> None:
    record = _record_for(item.__class__)
    if record.is_read_back is None:
        record.may_encode = not has_encoding_hooks(item.__class__)
        record.is_read_back = not has_decoding_hooks(item.__class__)
    if record.is_read_back and (body is not None or record.may_encode):
        try:
            for problem in _find_problems(item, codec, neighbour, body):
                _warn_once(item, "does not come back equal", problem)
            return
        except _TooLarge:
            record.is_read_back = False  # Even to learn the size of each instance would double the cost of writing it.
    for difference in predict_losses(item):
        _warn_once(item, "may not come back equal", _describe(difference))


def _warn_once(item: Any, verdict: str, problem: str) -> None:
    reported = _record_for(item.__class__).reported
    if problem not in reported and len(reported) < WARNINGS_MAX:
        reported.add(problem)
        log.warning("a stored %s %s: %s", type(item).__name__, verdict, problem)


def _find_objects(value: Any) -> list[Any]:
    """Return the first of the outermost objects in ``value`` that can be checked."""
    objects = []
    counts: dict[type, int] = {}
    parts = [value]
    for part in parts:  # The list grows meanwhile.
        cls = part.__class__
        if cls in _SCALARS:
            continue
        if isinstance(part, _COLLECTIONS):
            parts += first_items(part, PARTS_MAX - len(parts))
        elif _record_for(cls).is_checked:
            counts[cls] = counts.get(cls, 0) + 1
            if counts[cls] <= INSTANCES_MAX:
                objects.append(part)
        else:
            # msgspec skips the private fields of attrs classes.
            names = [field.name for field in fields_of_class(cls) if not field.name.startswith("_")]
            parts += [getattr(part, name, None) for name in first_items(names, PARTS_MAX - len(parts))]
    return objects


def _find_pydantic_class(objects: list[Any]) -> Any:
    """Return a class because of which pydantic will read all of ``objects``, or None if there is none."""
    samples = {type(item): item for item in objects}
    if len(samples) == 1 or any(issubclass(cls, msgspec.Struct) for cls in samples):
        return None
    return next((cls for cls, item in samples.items() if is_model_class(cls) or is_secret(item)), None)


def _find_problems(item: Any, codec: int, neighbour: Any, body: bytes | None) -> Iterator[str]:
    """Read ``item`` back, and yield each loss with its remedy. Raises ``_TooLarge``."""
    annotation: Any = type(item)
    if neighbour is not None and not is_model_class(annotation):
        # Beside a model, bytes and dataclasses are read by other rules than those by which msgspec writes them.
        annotation = GenericAlias(tuple, (annotation, neighbour | None))
        item = (item, None)

    try:
        body = body or encode_body(item, codec)
    except BadBody:
        return  # The writer has an encoder of its own, such as that for Django's lazy strings.
    if len(body) > READ_BACK_BYTES_MAX:
        raise _TooLarge
    try:
        with trusted_values():
            restored = decode_body(body, codec, annotation)
        if not _are_equal(item, restored):
            yield from map(_describe, compare_values("", item, restored))
    except BadBody as error:
        reason = re.sub(r"\[\d+\]", "[...]", str(error))  # Otherwise each index would get its own warning.
        yield f"it cannot be read ({reason}); {_UNREADABLE_REMEDY}"
    except Exception as error:  # noqa: BLE001 - a class that can be encoded need not support decoding
        yield f"reading it raises {type(error).__name__}; {_UNREADABLE_REMEDY}"


def _are_equal(original: Any, restored: Any) -> bool:
    try:
        return bool(original == restored)
    except ValueError, RecursionError:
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
    if difference.change == SERIALIZED:
        return f"{subject} {SERIALIZED}; make sure that validation reverses it"
    if difference.change == REFUSED:
        return f"{subject} {REFUSED}; store a model without that field"
    if difference.change == MASKED:
        return f"{subject} {MASKED}; {SECRET_REMEDY}, or reveal it yourself with a field_serializer"
    remedy = "declare its exact type in a model or struct, and make any serializer and validator reverse each other"
    return f"{subject} {difference.change}; {remedy}"
