"""Works out the names that relay 0.7 gives to an application's types, since generated clients use them.

That release adds one suffix to all the types of an annotation if any of them differs from an earlier schema of its
name. The names therefore depend on the exact text of its schemas, which this module must go on reproducing.
"""

from __future__ import annotations

import itertools
from functools import partial
from typing import Any

import msgspec

from relay.app.schema_graph import REFERENCE_PREFIX, Schema, walk
from relay.app.schema_writer import describe_opaque_class, require_defaults
from relay.wire.typed.pydantic_bodies import find_validator
from relay.wire.typed.type_hints import UNRESOLVED, members_of, parts_of


class LegacyNames:
    """Names the types of one annotation after another, and collects their schemas in ``components``."""

    def __init__(self) -> None:
        self.components: dict[str, Schema] = {}
        self._given: dict[str, str] = {}

    def add(self, annotation: Any, is_result: bool) -> dict[str, str]:
        """Return the names that the types in ``annotation`` get, each with the type's own name."""
        self._given = {}
        self._describe(annotation, is_result)
        return self._given

    def _describe(self, annotation: Any, is_result: bool) -> Schema:
        suffixes = itertools.chain(("", "-Output") if is_result else ("",), (f"-{n}" for n in itertools.count(2)))
        sends_defaults = is_result and not any(map(_omits_defaults, parts_of(annotation)))
        while True:
            suffix = next(suffixes)
            schema, definitions = self._generate(annotation, is_result, suffix)
            for each in (schema, *definitions.values()):
                _normalize(each, sends_defaults)
            named = {name + suffix: definition for name, definition in definitions.items()}
            if all(self.components.get(name, definition) == definition for name, definition in named.items()):
                self.components |= named
                self._given |= {name + suffix: name for name in definitions}
                return schema

    def _generate(self, annotation: Any, is_result: bool, suffix: str) -> tuple[Schema, dict[str, Schema]]:
        validator = find_validator(annotation)
        if validator is not None:
            from relay.app.pydantic_schemas import generate  # It imports pydantic, which is optional.

            return generate(validator, is_result, by_alias=validator.has_models or not is_result, suffix=suffix)

        hook = partial(self._describe_custom_class, is_result)
        try:
            (schema,), definitions = msgspec.json.schema_components(
                [annotation], schema_hook=hook, ref_template=REFERENCE_PREFIX + "{name}" + suffix
            )
        except (*UNRESOLVED, RecursionError):
            members = members_of(annotation)
            if len(members) == 1:
                return {}, {}
            return {"anyOf": [self._describe(member, is_result) for member in members]}, {}
        return schema, definitions

    def _describe_custom_class(self, is_result: bool, cls: type) -> Schema:
        return describe_opaque_class(cls) if find_validator(cls) is None else self._describe(cls, is_result)


def _omits_defaults(part: Any) -> bool:
    return isinstance(part, type) and issubclass(part, msgspec.Struct) and part.__struct_config__.omit_defaults


def _normalize(schema: Schema, sends_defaults: bool) -> None:
    for part in walk(schema):
        if sends_defaults:
            require_defaults(part)
        if part.get("type") == "object" and "properties" not in part:
            part.setdefault("additionalProperties", True)
        part.pop("default", None)
