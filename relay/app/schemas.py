"""Collects the schemas of an application's annotations, and names their types.

A type's name depends on that type alone, so a new procedure does not rename it:

    Order           as an argument, and as a result if that is the same
    Order-Output    as a result, if that differs
    Order-Nested    a dataclass or the like, where the class around it gives it another form than its own
    Order-2         another class of the same name

The result is tested with the client generators openapi-typescript and openapi-python-client.
"""

from __future__ import annotations

import itertools
import re
from typing import Any

from relay.app.schema_graph import REFERENCE_PREFIX, Definition, Schema, definitions_in, replace_definitions, resolve
from relay.app.schema_writer import name_of, write_schema
from relay.wire.typed.pydantic_bodies import is_model_class
from relay.wire.typed.results.shapes import named_shapes_in, shape_of


class SchemaCollection:
    """Describes annotations. The schemas contain ``Definition`` objects, until ``publish`` has named those."""

    def __init__(self) -> None:
        self._definitions: dict[str, Definition] = {}
        self._preferred_names: dict[str, str] = {}  # By the meaning of a definition.
        self._schemas: dict[tuple[int, bool], tuple[Schema, Any]] = {}

    def describe(self, annotation: Any, is_result: bool = False, is_never_argument: bool = False) -> Schema:
        """Return the schema of a result, or else of an argument.

        Args:
            is_never_argument: Whether the type is relay's own, and needs no suffix to tell it from an argument.
        """
        schema = self._write(annotation, is_result)
        definitions = definitions_in(schema)
        classes = {name_of(shape.annotation): shape.annotation for shape in named_shapes_in(shape_of(annotation))}
        for definition in definitions:
            if definition.meaning not in self._preferred_names:
                owner = classes.get(definition.name, annotation)
                suffix = "" if is_never_argument else self._choose_suffix(definition, owner, is_result)
                self._preferred_names[definition.meaning] = definition.name + suffix
        return schema

    def publish(self, paths: Schema) -> tuple[Schema, dict[str, Schema]]:
        """Name the definitions in ``paths``. Return it with ordinary references, and the schemas by name."""
        names = {definition: self._claim_name(definition) for definition in definitions_in(paths)}

        def refer(definition: Definition) -> str:
            return REFERENCE_PREFIX + names[definition]

        components = {}
        for name, definition in self._definitions.items():
            # A root model may be only a reference, which not every generator accepts, so it becomes a copy.
            components[name] = replace_definitions(resolve(definition.schema), refer)
            if isinstance(definition.schema.get("$ref"), Definition):
                del components[name]["$ref"]
                components[name]["title"] = definition.schema.get("title", name)
            if name != definition.name:
                components[name]["title"] = name
        _make_titles_unique(components)
        return replace_definitions(paths, refer), components

    def _write(self, annotation: Any, is_result: bool) -> Schema:
        key = (id(annotation), is_result)  # Not every annotation can be hashed. The entry keeps it alive.
        if key not in self._schemas:
            self._schemas[key] = (write_schema(annotation, is_result), annotation)
        return self._schemas[key][0]

    def _choose_suffix(self, definition: Definition, owner: Any, is_result: bool) -> str:
        """Compare a definition with the forms that ``owner``, which is its class if that is known, has by itself."""

        def is_own_form(as_result: bool) -> bool:
            if as_result == is_result and is_model_class(owner):
                return True  # A model is the same wherever it is.
            forms = [each for each in definitions_in(self._write(owner, as_result)) if each.name == definition.name]
            return not forms or any(each.meaning == definition.meaning for each in forms)

        if is_own_form(as_result=False):
            return ""
        if not is_result:
            return "-Nested"
        return "-Output" if is_own_form(as_result=True) else "-Nested-Output"

    def _claim_name(self, definition: Definition) -> str:
        preferred = self._preferred_names[definition.meaning]
        numbered = (f"{preferred}-{number}" for number in itertools.count(2))
        name = preferred
        while self._definitions.setdefault(name, definition).meaning != definition.meaning:
            name = next(numbered)
        return name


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
