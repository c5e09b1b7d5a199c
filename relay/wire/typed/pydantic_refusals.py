"""Rewrites pydantic's validation errors so that they name the fields and quote nothing from the value.

A refusal ends up in logs and traces, and the value may hold a password. pydantic quotes it in the text of its
exception, in some of its messages, and in a location that leads through the key of a dictionary. A validator's own
message can quote it too.
"""

from __future__ import annotations

import json
import re
import typing
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import chain
from typing import TYPE_CHECKING, Any, Final

import msgspec

if TYPE_CHECKING:
    from pydantic_core import ErrorDetails, ValidationError

Path = tuple[str | int, ...]

PROBLEMS_MAX: Final = 5
CONVERTED_ERRORS_MAX: Final = 10_000
"""pydantic converts either all errors or none, at about a kilobyte each. A large body with more is not explained."""
TEXT_CHARACTERS_MAX: Final = 300
WHOLE_WORD_CHARACTERS_MAX: Final = 3
"""A value up to this length is masked only as a whole word, since it would otherwise match everywhere."""
MASK: Final = "********"
HIDDEN_KEY: Final = "[...]"

_QUOTING_CONTEXT: Final = ("error", "tag", "encoding_error")
"""The variables in pydantic's own messages that are taken from the value."""


class Refusal(msgspec.ValidationError):
    """A value that pydantic has rejected. It is a ``ValidationError``, so callers handle both libraries alike.

    Attributes:
        problems: The path and the reason of the first few errors.
    """

    def __init__(self, problems: Sequence[tuple[Path, str]], omitted: int, is_complete: bool = True) -> None:
        texts = [f"{_format_path(path)}: {reason}" if path else reason for path, reason in problems]
        if omitted:
            texts.append(f"and {omitted} more" if is_complete else f"and at least {omitted} more")
        super().__init__("; ".join(texts))
        self.problems = problems


def describe_refusal(
    error: ValidationError, schema: Any, data: Any, is_json: bool, name: str, explained: Any = None
) -> Refusal:
    """Convert the error that validating ``data`` has raised.

    Args:
        schema: The core schema, which has the names and aliases of all fields.
        is_json: Whether ``data`` is a JSON text.
        name: The first step of each path, or "".
        explained: The parsed form of a large body, if ``error`` comes from searching that for only its first errors.

    Raises:
        NotImplementedError: The fault lies with the type, because a field accepts only instances of an arbitrary class.
    """
    prefix = (name,) if name else ()
    if explained is not None and error.error_count() > CONVERTED_ERRORS_MAX:
        return unexplained_refusal(name)

    details = error.errors(include_url=False)[:PROBLEMS_MAX]
    needs_masking = not all(map(_has_own_message, details))
    if explained is not None and not needs_masking:
        value = explained
    else:
        value = parse_leniently(data) if is_json else data  # A validator may have removed what it quotes.
    private_forms = _written_forms(value) - set(_declared_choices(schema)) if needs_masking else set()

    declared = declared_names(schema)
    problems = [((*prefix, *_safe_path(each, value, declared)), _safe_reason(each, private_forms)) for each in details]
    if all(each["type"] == "needs_python_object" for each in details):
        path, _ = problems[0]
        raise NotImplementedError(f"no body can hold the type of {_format_path(path)}; give it a validator") from None
    return Refusal(problems, error.error_count() - len(problems), is_complete=explained is None)


def unexplained_refusal(name: str) -> Refusal:
    """Return the refusal of a value whose errors would cost too much to describe."""
    path = (name,) if name else ()
    return Refusal([(path, "Too many fields are invalid; send a smaller value to learn which")], omitted=0)


def _has_own_message(details: ErrorDetails) -> bool:
    """Return whether pydantic, and not a validator, has written an error's message."""
    from pydantic_core.core_schema import ErrorType

    return details["type"] in typing.get_args(ErrorType) and details["type"] not in ("value_error", "assertion_error")


def parse_leniently(text: bytes | str) -> Any:
    """Parse JSON as pydantic does, which allows NaN and infinity. Return None if it is malformed."""
    for parse in (msgspec.json.decode, json.loads):
        with suppress(ValueError, RecursionError, msgspec.DecodeError):
            return parse(text)
    return None  # No validator has seen it either.


def declared_names(schema: Any) -> set[str]:
    """Return the names and aliases of all the fields in a core schema."""
    return set(_field_names(schema))


def _field_names(schema: Any) -> Iterator[str]:
    for node in walk_containers(schema):
        if not isinstance(node, dict):
            continue
        if node.get("type") in ("model-fields", "typed-dict"):
            yield from node.get("fields", ())
        elif node.get("type") == "dataclass-field":
            yield node.get("name", "")
        aliases = walk_containers(node.get("validation_alias"))
        yield from (alias for alias in aliases if isinstance(alias, str))


def _declared_choices(schema: Any) -> Iterator[str]:
    """Yield the values of the literals and enumerations. They are in the application's code, so they are no secrets."""
    for node in walk_containers(schema):
        if isinstance(node, dict) and node.get("type") in ("literal", "enum"):
            for choice in node.get("expected") or node.get("members") or ():
                yield str(getattr(choice, "value", choice))


def _safe_path(details: ErrorDetails, value: Any, declared: set[str]) -> Iterator[str | int]:
    """Follow an error's location through ``value``. Hide the caller's own keys, and skip the labels of unions."""
    location = details["loc"]
    for index, step in enumerate(location):
        is_forbidden_field = index == len(location) - 1 and details["type"] == "extra_forbidden"
        is_key = isinstance(value, dict) and step in value
        if step in declared or is_forbidden_field:
            yield str(step)[:TEXT_CHARACTERS_MAX]
        elif is_key:
            yield HIDDEN_KEY
        elif isinstance(value, list) and isinstance(step, int):
            yield step
            value = value[step] if 0 <= step < len(value) else None
        if is_key:
            value = value[step]


def _safe_reason(details: ErrorDetails, private_forms: set[str]) -> str:
    reason = details["msg"]
    if _has_own_message(details):
        context = details.get("ctx", {})
        if "tag" in context:
            return f"The tag {context['discriminator']} should be one of {context['expected_tags']}"
        for variable in _QUOTING_CONTEXT:
            if variable in context:
                reason = reason.removesuffix(str(context[variable])).rstrip(":, ")
        return reason

    if len(reason) > TEXT_CHARACTERS_MAX:
        return "Invalid value"  # The time that masking takes grows with the length.
    lowered = reason.lower()
    quoted = [form for form in private_forms if form.lower() in lowered]
    for form in sorted(quoted, key=len, reverse=True):
        pattern = re.escape(form) if len(form) > WHOLE_WORD_CHARACTERS_MAX else rf"(?<!\w){re.escape(form)}(?!\w)"
        reason = re.sub(pattern, MASK, reason, flags=re.IGNORECASE)
    return reason


def _written_forms(value: Any) -> set[str]:
    """Return the ways in which a validator's message may quote the texts, bytes and numbers in ``value``."""
    forms: set[str] = set()
    seen: set[int] = set()  # A validator may have linked a part to its parent.
    # Taking a level at a time is several times faster than ``walk_containers``, which matters for a large body.
    level = [value]
    while level:
        containers: list[Any] = []
        for cls in set(map(type, level)):
            parts: list[Any] = [part for part in level if type(part) is cls]
            if issubclass(cls, dict | list | tuple):
                unseen = [part for part in parts if part and id(part) not in seen]
                seen.update(map(id, unseen))
                containers += map(dict.values, unseen) if issubclass(cls, dict) else unseen
            elif issubclass(cls, str):
                for text in set(parts):
                    forms.update((text.strip(), repr(text)[1:-1]))
            elif issubclass(cls, bytes):
                for data in set(parts):
                    forms.update((data.decode(errors="replace").strip(), repr(data)[2:-1]))
            elif cls in (int, float):
                forms.update(map(str, set(parts)))
        level = list(chain.from_iterable(containers))
    return forms - {""}


def walk_containers(value: Any) -> Iterator[Any]:
    """Yield ``value``, and everything in its dictionaries, lists and tuples except for keys."""
    seen = set()  # The default of a field may contain itself.
    pending = [value]
    while pending:
        current = pending.pop()
        yield current
        if isinstance(current, dict | list | tuple) and id(current) not in seen:
            seen.add(id(current))
            pending += current.values() if isinstance(current, dict) else current


def _format_path(path: Path) -> str:
    steps = (f"[{step}]" if isinstance(step, int) else step if step == HIDDEN_KEY else f".{step}" for step in path)
    return "".join(steps).removeprefix(".")
