"""Collects the schemas of an application's annotations, and names their types.

With ``handlers.stable_schema_names``, a type's name depends on that type alone, so a new procedure does not rename it:

    Order           as an argument, and as a result if that is the same
    Order-Output    as a result, if that differs
    Order-Nested    a dataclass or the like, where the class around it gives it another form than its own
    Order-2         another class of the same name

Each name that relay 0.7 would give is reserved first, for the same type. If the type now has another name, the old one
holds a copy of its schema, because not every generator accepts a component that is only a reference. Without the
setting, references use the old names too, since they decide which classes a generated client takes and returns.

The result is tested with the client generators openapi-typescript and openapi-python-client.
"""

from __future__ import annotations

import itertools
import re
from functools import partial
from typing import Any

from relay.app.legacy_schema_names import LegacyNames
from relay.app.schema_graph import (
    REFERENCE_PREFIX,
    Definition,
    Schema,
    definitions_in,
    link,
    replace_definitions,
    resolve,
    walk,
)
from relay.app.schema_writer import name_of, suit_generators, write_schema
from relay.wire.typed.pydantic_bodies import is_model_class
from relay.wire.typed.results.shapes import named_shapes_in, shape_of
from relay.wire.typed.results.traversal import Mode


class SchemaCollection:
    """Describes annotations. The schemas contain ``Definition`` objects, until ``publish`` has named those."""

    def __init__(self, has_stable_names: bool) -> None:
        self._has_stable_names = has_stable_names
        self._kept_names: dict[Definition, str] = {}
        self._legacy = LegacyNames()
        self._unmatched_legacy_names: dict[str, str] = {}
        self._definitions: dict[str, Definition] = {}
        self._preferred_names: dict[str, str] = {}  # By the meaning of a definition.
        self._schemas: dict[tuple[int, Mode | None], tuple[Schema, Any]] = {}

    def describe(self, annotation: Any, mode: Mode | None = None, is_never_argument: bool = False) -> Schema:
        """Return the schema of a result that is sent in ``mode``, or of an argument if that is None.

        Args:
            is_never_argument: Whether the type is relay's own, and needs no suffix to tell it from an argument.
        """
        schema = self._write(annotation, mode)
        definitions = definitions_in(schema)
        classes = {name_of(shape.annotation): shape.annotation for shape in named_shapes_in(shape_of(annotation))}
        for definition in definitions:
            if definition.meaning not in self._preferred_names:
                owner = classes.get(definition.name, annotation)
                suffix = "" if is_never_argument else self._choose_suffix(definition, owner, mode)
                self._preferred_names[definition.meaning] = definition.name + suffix

        for legacy_name, own_name in self._legacy.add(annotation, is_result=mode is not None).items():
            matches = [definition for definition in definitions if definition.name == own_name]
            if len({definition.meaning for definition in matches}) == 1:
                named = self._definitions.setdefault(legacy_name, matches[0])
                if not self._has_stable_names and named.meaning == matches[0].meaning:
                    self._kept_names |= dict.fromkeys(matches, legacy_name)
            else:
                self._unmatched_legacy_names[legacy_name] = own_name
        return schema

    def publish(self, paths: Schema) -> tuple[Schema, dict[str, Schema]]:
        """Name the definitions in ``paths``. Return it with ordinary references, and the schemas by name."""
        names = self._reserve_unmatched_legacy_names()
        used = definitions_in(paths)
        names |= {definition: self._kept_names.get(definition) or self._claim_name(definition) for definition in used}
        # A type that is only returned has its plain name too, whatever the other procedures are.
        for definition in used:
            self._definitions.setdefault(definition.name, definition)

        def refer(definition: Definition, holder: str = "") -> str:
            return REFERENCE_PREFIX + (self._kept_name_within(holder, definition) or names[definition])

        components = {}
        for name, definition in self._definitions.items():
            # A root model may be only a reference, and so it becomes a copy too.
            components[name] = replace_definitions(resolve(definition.schema), partial(refer, holder=name))
            if isinstance(definition.schema.get("$ref"), Definition):
                del components[name]["$ref"]
                components[name]["title"] = definition.schema.get("title", name)
            if name != definition.name:
                components[name]["title"] = name
        _make_titles_unique(components)
        return replace_definitions(paths, refer), components

    def _write(self, annotation: Any, mode: Mode | None) -> Schema:
        key = (id(annotation), mode)  # Not every annotation can be hashed. The entry keeps it alive.
        if key not in self._schemas:
            self._schemas[key] = (write_schema(annotation, mode), annotation)
        return self._schemas[key][0]

    def _choose_suffix(self, definition: Definition, owner: Any, mode: Mode | None) -> str:
        """Compare a definition with the forms that ``owner``, which is its class if that is known, has by itself."""

        def is_own_form(form: Mode | None) -> bool:
            if form is mode and is_model_class(owner):
                return True  # A model is the same wherever it is.
            forms = [each for each in definitions_in(self._write(owner, form)) if each.name == definition.name]
            return not forms or any(each.meaning == definition.meaning for each in forms)

        if is_own_form(None):
            return ""
        if mode is None:
            return "-Nested"
        return "-Output" if is_own_form(mode) else "-Nested-Output"

    def _kept_name_within(self, holder: str, definition: Definition) -> str:
        """Return the name by which 0.7's schema ``holder`` refers to a type, or "" if that name is not to be used.

        A struct and a model inside it can have different names for the same type.
        """
        if self._has_stable_names:
            return ""
        for part in walk(self._legacy.components.get(holder)):
            name: str = part.get("$ref", "").removeprefix(REFERENCE_PREFIX)
            if name in self._definitions and self._definitions[name].meaning == definition.meaning:
                return name
        return ""

    def _claim_name(self, definition: Definition) -> str:
        preferred = self._preferred_names[definition.meaning]
        numbered = (f"{preferred}-{number}" for number in itertools.count(2))
        name = preferred
        while self._definitions.setdefault(name, definition).meaning != definition.meaning:
            name = next(numbered)
        return name

    def _reserve_unmatched_legacy_names(self) -> dict[Definition, str]:
        """Keep 0.7's own schema for a name whose type is ambiguous. Return the names of the definitions involved."""
        references = {name: REFERENCE_PREFIX + name for name in self._unmatched_legacy_names}
        names = {each: each.name for each in definitions_in(link(references, self._legacy.components))}
        for definition, name in names.items():
            definition.name = self._unmatched_legacy_names.get(name) or self._definitions[name].name
            for part in walk(definition.schema):
                suit_generators(part)
            self._definitions.setdefault(name, definition)
        return names


def _make_titles_unique(components: dict[str, Schema]) -> None:
    """Number the titles that repeat. openapi-python-client names its classes after their letters and digits."""
    taken = set()
    # Names without a suffix come first, so that a class called OrderOutput keeps its title beside Order-Output.
    for name in sorted(components, key=lambda name: "-" in name):
        schema = components[name]
        alternatives = itertools.chain([name], (f"{name}-{number}" for number in itertools.count(2)))
        while (letters := re.sub(r"[\W_]", "", schema.get("title", name)).lower()) in taken:
            schema["title"] = next(alternatives)
        taken.add(letters)
