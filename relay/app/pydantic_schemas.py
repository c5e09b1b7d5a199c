"""Has pydantic describe an annotation. Import this module only if the application uses pydantic."""

from __future__ import annotations

import datetime
from collections.abc import Mapping
from typing import Any, Final

from pydantic import PydanticUserError, TypeAdapter
from pydantic.json_schema import GenerateJsonSchema, JsonSchemaMode

from relay.app.schema_graph import REFERENCE_PREFIX, Schema
from relay.wire.typed.pydantic_bodies import Validator

_YEARS: Final = {"past": 2000, "future": 2100, None: 2030}
_STEPS_IN_DAYS: Final = {"ge": 0, "le": 0, "gt": 1, "lt": -1}


class WithExamples(GenerateJsonSchema):
    """Adds an example where JSON Schema cannot express a constraint, and allows any value for an unknown part."""

    # The warning about a default that cannot be encoded would write it to the log.
    ignored_warning_kinds = {"skipped-choice", "non-serializable-default"}

    def handle_invalid_for_json_schema(self, schema: Any, error_info: str) -> Schema:
        return {}

    def date_schema(self, schema: Any) -> Schema:
        usual = datetime.date(_YEARS[schema.get("now_op")], 1, 31)
        return super().date_schema(schema) | _example_of_date(schema, usual)

    def datetime_schema(self, schema: Any) -> Schema:
        zone = None if schema.get("tz_constraint") == "naive" else datetime.UTC
        usual = datetime.datetime(_YEARS[schema.get("now_op")], 1, 31, 12, tzinfo=zone)
        return super().datetime_schema(schema) | _example_of_date(schema, usual)

    def url_schema(self, schema: Any) -> Schema:
        return super().url_schema(schema) | _example_of_url(schema)

    def multi_host_url_schema(self, schema: Any) -> Schema:
        return super().multi_host_url_schema(schema) | _example_of_url(schema)


class CompleteResults(WithExamples):
    """Describes results that pydantic writes, in which a field with any kind of default is always present."""

    def field_is_required(self, field: Any, total: bool) -> bool:
        if field.get("serialization_exclude_if") is not None:
            return False
        return field["type"] != "typed-dict-field" or super().field_is_required(field, total)


def generate(validator: Validator, is_result: bool) -> tuple[Schema, dict[str, Schema]]:
    """Return the schema, and the definitions to which it refers."""
    mode: JsonSchemaMode = "serialization" if is_result else "validation"
    try:
        schemas, document = TypeAdapter.json_schemas(
            [("", mode, validator.adapter)],
            by_alias=True,
            ref_template=REFERENCE_PREFIX + "{model}",
            schema_generator=CompleteResults if is_result else WithExamples,
        )
    except PydanticUserError:
        return {}, {}
    return schemas["", mode], document.get("$defs", {})


def _example_of_date(constraints: Mapping[str, Any], usual: datetime.date) -> Schema:
    for limit, days in _STEPS_IN_DAYS.items():
        if isinstance(constraints.get(limit), datetime.date):
            return {"examples": [(constraints[limit] + datetime.timedelta(days)).isoformat()]}
    if "now_op" in constraints or constraints.get("tz_constraint") == "naive":
        return {"examples": [usual.isoformat()]}
    return {}


def _example_of_url(constraints: Mapping[str, Any]) -> Schema:
    schemes = constraints.get("allowed_schemes") or ["https"]
    return {} if "https" in schemes else {"examples": [f"{schemes[0]}://example.com/0"]}
