"""Warns of the pydantic models with which one invalid message could exhaust the node's memory."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from relay.config import Handlers
from relay.wire.typed.costly_bodies import DEPTH_MAX, SETTING
from relay.wire.typed.pydantic_bodies import find_validator
from relay.wire.typed.type_hints import is_custom_class, parts_of


def costly_model_warnings(config: Handlers, parameter_types: Iterable[tuple[str, Any]]) -> list[str]:
    """Return a warning for each costly shape. ``parameter_types`` pairs a method's name with an annotation of it."""
    bytes_max = config.costly_body_bytes_max
    if bytes_max is None:
        effect = f"one invalid message can end the node, unless you set {SETTING}"
    else:
        effect = f"values above {bytes_max} bytes or {DEPTH_MAX} levels are refused, in a union sooner ({SETTING})"
    findings = {(where, cause) for where, annotation in parameter_types for cause in _find_causes(annotation)}
    return [f"{where}: {cause}. Until then, {effect}" for where, cause in sorted(findings)]


def _find_causes(annotation: Any) -> Iterator[str]:
    validators = [find_validator(annotation)]
    if validators == [None]:  # msgspec decodes it, and passes each model in it to pydantic.
        validators = [find_validator(part) for part in parts_of(annotation) if is_custom_class(part)]
    for validator in validators:
        cost = None if validator is None else validator.find_refusal_cost()
        if cost is not None:
            yield from cost.causes
