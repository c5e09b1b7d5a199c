"""Validates a large body in such a way that refusing it costs about as much as accepting it.

pydantic collects every error, and gives each its own copy of the location and of the JSON that it concerns. A megabyte
of empty objects thus takes gigabytes. So a large body meets changed copies of the core schema instead, in this order:

    copy        reads             result
    ──────────  ────────────────  ─────────────────────────────────────────────────────────────────────────────────
    deciding    the body          the same value as the original, or else ``REFUSED`` and no errors
    explaining  the parsed body   the first errors, which share the parsed value instead of copying it
    plain       the body          the last word if there were none, as for what only a strict type refuses

All three stop at the first invalid item of a collection. A valid body needs only the first, so the application's
validators run more than once only for one that is refused.

This module imports pydantic, so it must itself be imported only for an annotation that uses pydantic.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple

from pydantic_core import PydanticCustomError, SchemaValidator, ValidationError, core_schema

from relay.wire.typed.pydantic_refusals import (
    PROBLEMS_MAX,
    declared_names,
    describe_refusal,
    parse_leniently,
    unexplained_refusal,
)

Schema = dict[str, Any]

REFUSED: Final = object()
ERRORS_MAX: Final = 200
"""A refusal is not explained if one value of a recursive type has more errors than this."""

COLLECTIONS: Final = ("list", "tuple", "set", "frozenset", "deque", "dict", "frozendict", "ordered-dict", "counter")
_RECORDS: Final = ("model", "dataclass", "typed-dict")
FIELD_LISTS: Final = ("model-fields", "dataclass-args", "typed-dict")
_JSON_SCALARS: Final = ("bool", "int", "float", "str")
_OTHER_SCALARS: Final = ("none", "bytes", "literal", "decimal", "uuid", "date", "time", "datetime", "timedelta")
TAKING_PYTHON_VALUES: Final = ("any", "function-before", "function-wrap", "function-plain")
_CHECKED_EXTRAS: Final = ("allow", "forbid")
_OPAQUE: Final = ("call", "json")
"""The schemas in which neither the number nor the size of the errors can be limited."""
CHILD_KEYS: Final = (
    *("schema", "items_schema", "keys_schema", "values_schema", "extras_schema", "extras_keys_schema", "fields"),
    *("choices", "steps", "lax_schema", "strict_schema", "json_schema", "python_schema", "arguments_schema"),
)

_parsed_body: ContextVar[Any] = ContextVar("parsed_body")


class _TooManyErrors(Exception):
    """Ends a validation. pydantic would count a ``ValueError`` as one more error, and go on."""


class LargeBodyValidator:
    """Validates the large bodies of one annotation, either as JSON texts or as Python values.

    Args:
        schema: The annotation's core schema.
        options: Keyword arguments for each validation.
    """

    def __init__(self, schema: Any, is_json: bool, options: dict[str, Any]) -> None:
        self._schema = schema
        self._is_json = is_json
        self._options = options
        self._deciding = _DecidingCopy().compile(schema)
        self._explaining = _ExplainingCopy(declared_names(schema), is_json).compile(schema)
        self._plain = _SchemaCopy().compile(schema)

    def validate(self, data: Any, name: str) -> Any:
        """Return the validated value. Raises ``Refusal``, or pydantic's ``ValidationError`` for malformed JSON."""
        value = self._run(self._deciding, data)
        if value is not REFUSED:
            return value

        parsed = parse_leniently(data) if self._is_json else data
        try:
            self._explain(parsed)
            return self._run(self._plain, data)
        except ValidationError as error:
            raise describe_refusal(error, self._schema, data, self._is_json, name, explained=parsed) from None
        except _TooManyErrors:
            raise unexplained_refusal(name) from None

    def _explain(self, parsed: Any) -> None:
        """Raise a ``ValidationError`` with the first errors in ``parsed``, if the explaining copy finds any."""
        # Only ``validate_json`` selects the JSON mode, and it takes nothing but a text. The value goes around it.
        token = _parsed_body.set(parsed)
        try:
            self._run(self._explaining, b"null")
        finally:
            _parsed_body.reset(token)

    def _run(self, validator: SchemaValidator, data: Any) -> Any:
        validate = validator.validate_json if self._is_json else validator.validate_python
        return validate(data, **self._options)


class _Place(NamedTuple):
    """What a schema inherits from those around it.

    Attributes:
        config: The configuration of the nearest class, without its title.
        is_observed: Whether the application's code receives the errors. It must then get all of them.
        may_recover: Whether the body can be valid despite an error here, as in a member of a union.
        is_key: Whether the schema is for the keys of a dictionary.
    """

    config: dict[str, Any]
    is_observed: bool = False
    may_recover: bool = False
    is_key: bool = False


class _SchemaCopy:
    """Copies a core schema once, and makes its collections stop at the first error. Subclasses add further changes."""

    def __init__(self) -> None:
        self._definitions: dict[str, Schema] = {}
        self._started: set[str] = set()
        self._finished: set[str] = set()
        self._recursive: set[str] = set()
        self._classes: set[type] = set()

    def compile(self, schema: Any) -> SchemaValidator:
        """Return a validator for the changed copy of ``schema``."""
        copied = self._adapt_root(self._copy(schema, _Place({})))
        return compile_afresh(partial(SchemaValidator, copied), self._classes)

    def _adapt_root(self, schema: Schema) -> Any:
        return schema

    def _adapt(self, schema: Schema, place: _Place) -> Any:
        return schema

    def _adapt_recursive(self, schema: Schema, place: _Place) -> Any:
        return schema

    def _copy(self, part: Any, place: _Place) -> Any:
        """Copy a schema, or a collection of schemas. A label among them is returned as it is."""
        if isinstance(part, list | tuple):
            return type(part)(self._copy(each, place) for each in part)
        if not isinstance(part, dict):
            return part
        if not isinstance(part.get("type"), str):
            return {name: self._copy(each, place) for name, each in part.items()}
        if part["type"] == "definitions":
            self._definitions.update({each["ref"]: each for each in part["definitions"]})
            return self._copy(part["schema"], place)
        if part["type"] == "definition-ref":
            return self._copy_reference(part["schema_ref"], place)
        return self._copy_schema(part, place)

    def _copy_schema(self, schema: Schema, place: _Place) -> Any:
        if schema["type"] in _RECORDS:
            place = place._replace(config={**schema.get("config", {}), "title": None})
            if "cls" in schema:
                self._classes.add(schema["cls"])
        if shows_errors_to_application(schema):
            place = place._replace(is_observed=True)
        if schema["type"] in ("union", "function-wrap") or "on_error" in schema:
            place = place._replace(may_recover=True)

        copied = dict(schema)
        copied.pop("ref", None)
        for key in CHILD_KEYS:
            if key in schema:
                copied[key] = self._copy(schema[key], place._replace(is_key=place.is_key or key == "keys_schema"))
        if place.is_observed:
            return copied
        if schema["type"] in COLLECTIONS:
            copied["fail_fast"] = True
        return self._adapt(copied, place)

    def _copy_reference(self, original_name: str, place: _Place) -> Any:
        # A definition is put where it is first used, and not at the root, so that the configuration of the class
        # around it applies. That is also so in the validator that pydantic has compiled for that class.
        name = f"{original_name} {place}"
        reference = core_schema.definition_reference_schema(name)
        if name in self._started:
            if name not in self._finished:
                self._recursive.add(name)
            return reference

        self._started.add(name)
        self._definitions[name] = self._definitions[original_name]
        definition = self._copy(self._definitions[original_name], place)
        self._finished.add(name)
        if name in self._recursive and not place.is_observed:
            definition = self._adapt_recursive(definition, place)
        return core_schema.definitions_schema(reference, [definition | {"ref": name}])


class _DecidingCopy(_SchemaCopy):
    """Accepts only what the original accepts. Its errors concern ``REFUSED`` where they would copy a whole record."""

    def _adapt_root(self, schema: Schema) -> Any:
        # This also swallows a validator's other exceptions. The next copy that runs raises them again.
        return core_schema.with_default_schema(schema, default=REFUSED, on_error="default")

    def _adapt(self, schema: Schema, place: _Place) -> Any:
        is_required_key = schema["type"] == "typed-dict-field" and schema.get("required")
        if is_required_key or (schema["type"] in ("model-field", "dataclass-field") and schema.get("init", True)):
            return self._adapt_field(schema)
        checks_each_key = schema["type"] in _RECORDS and place.config.get("extra_fields_behavior") in _CHECKED_EXTRAS
        return _with_one_error(schema, _reject_marker) if checks_each_key or schema["type"] in _OPAQUE else schema

    def _adapt_recursive(self, schema: Schema, place: _Place) -> Any:
        # pydantic would go on to the other fields, and so through a whole tree.
        return _with_one_error(schema, _reject_marker if place.may_recover else _stop_at_marker)

    def _adapt_field(self, field: Schema) -> Schema:
        """Give a required field an invalid default, since the error for a missing field copies the record."""
        schema = field["schema"]
        if schema["type"] in TAKING_PYTHON_VALUES:
            schema = core_schema.no_info_before_validator_function(_reject_marker, schema)
        elif not rejects_marker(schema, self._definitions):
            return field
        with_default = core_schema.with_default_schema(schema, default=REFUSED, validate_default=True)
        return field | {"schema": with_default, "required": False}


class _ExplainingCopy(_SchemaCopy):
    """Finds the first errors in ``_parsed_body``. ``names`` are the names and aliases of all fields."""

    def __init__(self, names: set[str], is_json: bool) -> None:
        super().__init__()
        self._names = names
        self._is_json = is_json

    def _adapt_root(self, schema: Schema) -> Any:
        return core_schema.no_info_before_validator_function(lambda _: _parsed_body.get(), schema)

    def _adapt(self, schema: Schema, place: _Place) -> Any:
        if self._is_json and (place.is_key or schema["type"] not in _JSON_SCALARS):
            schema["strict"] = False  # A strict date, for example, accepts a string only from a JSON text.

        has_typed_extras = "extras_schema" in schema or "extras_keys_schema" in schema
        if has_typed_extras or schema["type"] in _OPAQUE:
            return _with_one_error(schema, _reject_marker)
        extras = schema.get("extra_behavior") or place.config.get("extra_fields_behavior")
        if schema["type"] in FIELD_LISTS and extras == "forbid":
            return core_schema.no_info_before_validator_function(partial(_trim_unknown_keys, self._names), schema)
        if schema["type"] in FIELD_LISTS and extras == "allow" and not self._is_json:
            return core_schema.no_info_before_validator_function(partial(_trim_if_invalid_keys, self._names), schema)
        return schema

    def _adapt_recursive(self, schema: Schema, place: _Place) -> Any:
        return core_schema.no_info_wrap_validator_function(_limit_errors, schema)


def rejects_marker(schema: Schema, definitions: dict[str, Schema]) -> bool:
    """Return whether ``schema`` is certain to reject ``REFUSED``, without passing it to the application's code."""
    match schema["type"]:
        case "nullable" | "function-after" | "definitions" | "model" | "dataclass":
            return not schema.get("custom_init") and rejects_marker(schema["schema"], definitions)
        case "definition-ref":
            return rejects_marker(definitions[schema["schema_ref"]], definitions)
        case "union":
            choices = [each[0] if isinstance(each, tuple) else each for each in schema["choices"]]
            return all(rejects_marker(choice, definitions) for choice in choices)
        case "tagged-union":
            return not callable(schema["discriminator"])
        case "enum":
            return bool(schema["cls"]._missing_.__module__ == "enum")
    return schema["type"] in _JSON_SCALARS + _OTHER_SCALARS + COLLECTIONS + FIELD_LISTS


def shows_errors_to_application(schema: Schema) -> bool:
    """Return whether ``schema`` is lazy, or has a wrap validator that might, for example, drop the invalid items."""
    if schema["type"] != "function-wrap":
        return bool(schema["type"] == "generator")
    function = schema["function"]["function"]
    if isinstance(function, partial):
        function = function.func
    return not str(getattr(function, "__module__", "")).startswith("pydantic.")


def _with_one_error(schema: Schema, check: Callable[[Any], Any]) -> Any:
    """Return a schema that replaces all the errors of ``schema`` by the one that ``check`` raises for ``REFUSED``."""
    # ``custom_error_schema`` would copy the record, and hide a validator's exception from an enclosing union.
    any_record = core_schema.typed_dict_schema({}, extra_behavior="ignore")
    marker = core_schema.no_info_after_validator_function(lambda _: REFUSED, any_record)
    either = core_schema.union_schema(
        [schema, marker], mode="left_to_right", custom_error_type="invalid", custom_error_message="Invalid value"
    )
    return core_schema.no_info_after_validator_function(check, either)


def _reject_marker(value: Any) -> Any:
    if value is REFUSED:
        raise PydanticCustomError("invalid", "Invalid value")
    return value


def _stop_at_marker(value: Any) -> Any:
    if value is REFUSED:
        raise _TooManyErrors
    return value


def _trim_unknown_keys(names: set[str], record: Any) -> Any:
    """Return ``record`` with only a few of the keys that are not in ``names``, each of which will be an error."""
    if not isinstance(record, dict) or len(record) <= len(names) + PROBLEMS_MAX:
        return record
    first_items = islice(record.items(), len(names) + PROBLEMS_MAX)
    return dict(first_items) | {name: record[name] for name in names if name in record}


def _trim_if_invalid_keys(names: set[str], record: Any) -> Any:
    """Do the same for a record that allows unknown keys, provided that they are strings."""
    if not isinstance(record, dict) or all(isinstance(key, str) for key in record):
        return record
    relevant = {key: item for key, item in record.items() if key in names or not isinstance(key, str)}
    return _trim_unknown_keys(names, relevant)


def _limit_errors(value: Any, validate: Callable[[Any], Any]) -> Any:
    """Validate a recursive type. pydantic validates every field, so a tree can have errors in all of its nodes."""
    try:
        return validate(value)
    except ValidationError as error:
        if error.error_count() > ERRORS_MAX:
            raise _TooManyErrors from None
        raise


def compile_afresh[T](compile_schema: Callable[..., T], classes: Iterable[Any]) -> T:
    """Compile all of a schema to a validator or serializer. By default, those that ``classes`` have are reused."""
    with suppress(TypeError):  # Earlier versions lack this parameter, which is private.
        return compile_schema(_use_prebuilt=False)

    # They reuse only the validator of a complete class. ``model_rebuild`` clears this flag too, and other threads can
    # use the class meanwhile.
    complete = [cls for cls in classes if vars(cls).get("__pydantic_complete__")]
    try:
        for cls in complete:
            cls.__pydantic_complete__ = False
        return compile_schema()
    finally:
        for cls in complete:
            cls.__pydantic_complete__ = True
