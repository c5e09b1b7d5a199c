"""Applies pydantic's serializers to the parts of a result that pydantic has refused as a whole.

Any serializer may be a mask. So a value that its serializer cannot write is withheld, and never sent as it is.
Any validator may be one too. pydantic returns nothing of what they made of a row that it refuses, and one that is run
alone lacks the other fields on which it may depend. So whatever a validator covers in such a row is withheld.

These functions run the application's code, which can raise anything. The caller has already noted the misfit for a
warning, and must not fail, because the handler's work is done.
"""

from __future__ import annotations

from typing import Any

from relay.wire.typed.results.fields import Field
from relay.wire.typed.results.shapes import RecordShape, Shape


def serialize_value(shape: Shape, value: Any) -> Any:
    """Return what the serializer of ``shape`` writes for ``value``, or None if it cannot."""
    try:
        return _dump(shape, _validate(shape, value), is_strict=shape.has_records)
    except Exception:  # noqa: BLE001 - see the module's docstring
        return None


def serialize_record(shape: RecordShape, values: dict[str, Any]) -> Any:
    """Return what a ``model_serializer`` writes for the fields' ``values``, or an empty object if it cannot."""
    has_records = any(each.has_records for each in shape.field_shapes.values())
    try:
        return _dump(shape, _construct(shape, values), is_strict=has_records)
    except Exception:  # noqa: BLE001 - see the module's docstring
        return {}


def serialize_field(shape: RecordShape, values: dict[str, Any], name: str) -> Any:
    """Return what a ``field_serializer`` writes for ``values[name]``, or None if it cannot."""
    try:
        record = _construct(shape, values)
        [output] = _dump(shape, record, is_strict=shape.field_shapes[name].has_records, include={name}).values()
    except Exception:  # noqa: BLE001 - see the module's docstring
        return None
    return output


def convert_if_fitting(shape: RecordShape, row: Any) -> Any:
    """Return the instance that pydantic and the class's initializer make of ``row``, or ``row`` if they refuse it."""
    try:
        return _validate(shape, row)
    except Exception:  # noqa: BLE001 - see the module's docstring
        return row


def is_withheld(shape: RecordShape, field: Field | None) -> bool:
    """Return whether a row that has missed its validators loses ``field``. None stands for an undeclared key."""
    if shape.has_validator:
        return True
    # A serializer can read every field, so it cannot be applied either.
    return field is not None and (field.name in shape.validated_fields or field.name in shape.serialized_fields)


def is_excluded(field: Field, value: Any) -> bool:
    """Return whether the field's ``exclude_if`` hides ``value``, or cannot decide."""
    try:
        return field.excludes is not None and bool(field.excludes(value))
    except Exception:  # noqa: BLE001 - see the module's docstring
        return True


def _construct(shape: RecordShape, values: dict[str, Any]) -> Any:
    """Create an instance without validating it as a whole. Each field is converted to its type if it can be."""
    converted = {}
    for name, field_shape in shape.field_shapes.items():
        if name not in values or shape.fields[name].is_computed:
            continue
        try:
            converted[name] = _validate(field_shape, values[name])
        except Exception:  # noqa: BLE001 - see the module's docstring
            # A serializer may pass the value on, with its undeclared keys and secrets.
            converted[name] = None if field_shape.needs_check else values[name]

    if shape.is_model:
        return shape.record_class.model_construct(**converted)
    if shape.cls is dict:
        return converted
    record = object.__new__(shape.record_class)
    for name, value in converted.items():
        object.__setattr__(record, name, value)  # The dataclass may be frozen.
    return record


def _validate(shape: Shape, value: Any) -> Any:
    if shape.has_records and shape.cls is not dict and shape.is_exact(value):
        return value  # Validating an instance again may change a room's state.
    return shape.adapter.validate_python(value, from_attributes=True, by_name=True)


def _dump(shape: Shape, value: Any, is_strict: bool, include: set[str] | None = None) -> Any:
    """Serialize ``value``. Unless ``is_strict``, pydantic writes all of a part that has the wrong type."""
    warnings: Any = "error" if is_strict else "none"
    return shape.adapter.dump_python(value, mode="json", by_alias=True, include=include, warnings=warnings)
