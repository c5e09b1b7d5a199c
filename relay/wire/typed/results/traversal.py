"""Rebuilds a result along its shape, and notes how the two differ.

Filtering only removes. It starts from what the value would write by itself, so a subclass that hides or masks a field
of its base still does so. A value that does not fit is refused, because nothing says which of its parts are hidden.

msgspec can encode values that are too deep for recursive Python functions. So each step is a generator, which yields a
shape and a value where it would call itself, and ``Traversal.run`` keeps the stack.
"""

from __future__ import annotations

import annotationlib
import dataclasses
import enum
from collections.abc import Generator, Iterable
from typing import Any, Final, NamedTuple, is_protocol

import msgspec

from relay.wire.typed.protobuf_bodies import is_message
from relay.wire.typed.pydantic_bodies import Validator, find_validator, is_model_class
from relay.wire.typed.results.fields import Field, is_record_class
from relay.wire.typed.results.shapes import (
    ARRAY_TYPES,
    SCALAR_TYPES,
    AliasShape,
    AnnotatedShape,
    ArrayShape,
    LeafShape,
    MappingShape,
    RecordShape,
    Shape,
    TupleShape,
    UnionShape,
    shape_of,
)

STACK_MAX: Final = 20_000
"""The number of unfinished steps at which a value is taken to contain itself."""

Step = Generator[tuple[Shape, Any], Any, Any]


@dataclasses.dataclass
class Differences:
    """How a value differs from its shape.

    Attributes:
        misplaced: The number of objects and arrays in places where the shape has something else.
        wrong_tags: The number of wrong tags and literals.
        misfits: The number of missing fields and of values of another type.
        undeclared: The keys that the shape does not declare.
        form: Describes the first difference because of which the value must not be sent.
    """

    misplaced: int = 0
    wrong_tags: int = 0
    misfits: int = 0
    undeclared: list[Any] = dataclasses.field(default_factory=list)
    form: str = ""

    def add(self, other: Differences) -> None:
        """Include the differences of a part of the value."""
        self.misplaced += other.misplaced
        self.wrong_tags += other.wrong_tags
        self.misfits += other.misfits
        self.undeclared += other.undeclared
        self.form = self.form or other.form

    def distance(self) -> tuple[int, ...]:
        """Return a key that is lowest for the member of a union that suits the value best."""
        return self.misplaced, self.wrong_tags, self.misfits, len(self.undeclared)


class _Entry(NamedTuple):
    """A key and value that an object writes. ``source`` is the field of the object's own class, if it has one."""

    key: Any
    value: Any
    source: Field | None = None


class Traversal:
    """One pass over one result.

    Args:
        keeps_bytes: Whether the codec can represent bytes.
        is_serialized: Whether the value is pydantic's output, to which the serializers have been applied. It then only
            loses its undeclared fields. Any other value also gets the annotation's aliases, serializers, computed
            fields and defaults.
    """

    def __init__(self, keeps_bytes: bool = False, is_serialized: bool = False) -> None:
        self.differences = Differences()
        self._keeps_bytes = keeps_bytes
        self._is_serialized = is_serialized
        self._open_trials = 0
        self._trials: dict[tuple[Shape, int], tuple[Any, Differences, Any]] = {}

    def run(self, shape: Shape, value: Any) -> Any:
        """Return what is to be encoded for ``value``."""
        stack = [self._visit(shape, value, is_outermost=True)]
        result = None
        while stack:
            try:
                shape, result = stack[-1].send(result)
            except StopIteration as finished:
                stack.pop()
                result = finished.value
                continue
            if self._open_trials or not _is_final(shape, result):
                if len(stack) >= STACK_MAX:
                    raise RecursionError("the result is nested too deeply, or contains itself")
                stack.append(self._visit(shape, result))
                result = None
        return result

    def filter_serialized(self, shape: Shape, output: Any) -> Any:
        """Filter pydantic's output. Where a value does not have its field's type, pydantic writes all of it."""
        traversal = Traversal(is_serialized=True)
        traversal.differences = self.differences
        return traversal.run(shape, output)

    def write_instances(self, shape: Shape, validator: Validator, value: Any) -> Any:
        """Have pydantic write a part that needs no conversion."""
        # Outside models, relay reads bytes as msgspec writes them.
        keeps_bytes = self._keeps_bytes or not validator.has_models
        try:
            output = validator.serialize(value, keeps_bytes, strict=True)
        except ValueError:
            # An instance is not validated again, so a field may hold a row, which pydantic would send whole.
            if not shape.is_exact(value):
                raise misfit_error("a field has a value that pydantic cannot write as its type") from None
            output = validator.serialize(value, keeps_bytes)
        if shape.has_duck_typing or (shape.has_literals and not shape.is_exact(value)):
            return self.filter_serialized(shape, output)
        return output

    def _visit(self, shape: Shape, value: Any, is_outermost: bool = False) -> Step:
        validator = None
        if not self._is_serialized and not self._open_trials:
            validator = shape.validator if is_outermost else shape.nested_validator
        if validator is None:
            return (yield from self._visit_parts(shape, value))
        if value is None:
            return None
        if not _needs_conversion(shape, value):
            return self.write_instances(shape, validator, value)
        return self._write_rows(shape, validator, value)

    def _visit_parts(self, shape: Shape, value: Any) -> Step:
        match shape:
            case RecordShape():
                return (yield from self._visit_record(shape, value))
            case UnionShape():
                return (yield from self._visit_union(shape, value))
            case AnnotatedShape():
                if shape.allows_subclasses or (shape.has_serializer and self._is_serialized):
                    return value
                if shape.has_serializer and not self._open_trials:
                    self._note_form("pydantic cannot apply a serializer beside a struct")
                return (yield shape.inner, value)
            case AliasShape():
                return value if type(value) is shape.cls and shape.is_exact(value) else (yield shape.inner, value)
            case ArrayShape() | MappingShape() | TupleShape():
                return (yield from self._visit_container(shape, value))
            case LeafShape():
                self._compare_leaf(shape, value)
        return value

    def _write_rows(self, shape: Shape, validator: Validator, value: Any) -> Any:
        """Have pydantic convert a part to the types that it describes, and write it."""
        try:
            instances = validator.adapter.validate_python(value, from_attributes=True, by_name=True)
        except ValueError as error:
            raise misfit_error(_describe_failure(error)) from None
        try:
            return self.write_instances(shape, validator, instances)
        except ValueError:
            # JSON mode refuses bytes that are not UTF-8, which msgspec can write as base64.
            return validator.serialize(instances, keeps_bytes=True, strict=True)

    def _compare_leaf(self, shape: LeafShape, value: Any) -> None:
        if shape.cls in type(value).__mro__ and (not shape.choices or value in shape.choices):
            return
        if _has_parts(value):
            if self._accepts_parts(shape, value):
                self.differences.misplaced += 1
            else:
                self._note_misplaced(shape, value)
        elif shape.choices:
            self.differences.wrong_tags += all(value != getattr(each, "value", each) for each in shape.choices)
        elif shape.cls in SCALAR_TYPES:  # Other types, such as dates, may be given in their encoded form.
            self.differences.misfits += (shape.cls, type(value)) not in ((float, int), (bytes, str))

    def _accepts_parts(self, shape: LeafShape, value: Any) -> bool:
        """Return whether an object or an array may stand for a type that it does not inherit from."""
        if self._is_serialized:
            return shape.cls not in SCALAR_TYPES  # An enumeration or a custom class chooses its own form.
        is_any_record = shape.cls is msgspec.Struct or is_model_class(shape.cls)  # These declare no fields.
        return is_any_record or shape.cls is msgspec.Raw or is_protocol(shape.cls) or isinstance(value, shape.cls)

    def _visit_container(self, shape: ArrayShape | MappingShape | TupleShape, value: Any) -> Step:
        if is_model_class(type(value)):
            return self._filter_foreign_model(shape, value)
        if isinstance(value, ARRAY_TYPES):
            if isinstance(shape, ArrayShape):
                return (yield from _visit_each((shape.item, item) for item in value))
            if isinstance(shape, TupleShape) and len(value) == len(shape.items):
                return (yield from _visit_each(zip(shape.items, value, strict=True)))

        entries = _entries_of(value)
        if entries is None or not isinstance(shape, MappingShape):
            self._note_misplaced(shape, value)
            return value
        self.differences.misfits += not isinstance(value, dict)
        items = yield from _visit_each((shape.item, entry.value) for entry in entries)
        return items if _is_array(value) else {entry.key: item for entry, item in zip(entries, items, strict=True)}

    def _visit_union(self, shape: UnionShape, value: Any) -> Step:
        members = shape.members
        if type(value) not in (dict, *ARRAY_TYPES):
            by_class = shape.members_by_class
            members = next((by_class[cls] for cls in type(value).__mro__ if cls in by_class), members)
        if value is not None:
            members = [member for member in members if member.annotation is not type(None)] or members
        if len(members) == 1:
            return (yield members[0], value)

        trials = []
        for member in members:
            result, differences = yield from self._try_member(member, value)
            trials.append((member, result, differences))
            if not any(differences.distance()):
                break
        member, result, differences = min(trials, key=lambda trial: trial[2].distance())
        if not self._is_serialized and not self._open_trials:
            return (yield member, value)  # A trial does not run the application's validators.
        self.differences.add(differences)
        return result

    def _try_member(self, member: Shape, value: Any) -> Step:
        """Return the result and the differences for one member of a union."""
        # Without this cache, a union that contains itself would take exponential time.
        key = (member, id(value))
        if key not in self._trials:
            outer = self.differences
            self.differences = Differences()
            self._open_trials += 1
            result = yield member, value
            self._open_trials -= 1
            self._trials[key] = (result, self.differences, value)  # The reference prevents the reuse of the id.
            self.differences = outer
        return self._trials[key][:2]

    def _visit_record(self, shape: RecordShape, value: Any) -> Step:
        if shape.has_serializer and self._is_serialized:
            return value
        if shape.has_masks and not self._is_serialized and not self._open_trials:
            self._note_form(f"pydantic cannot apply the serializers of {shape.record_class.__name__} beside a struct")
        if is_model_class(type(value)):
            return (yield from self._visit_model(shape, value))

        entries = _entries_of(value)
        if entries is None and shape.is_array and isinstance(value, ARRAY_TYPES):
            keys = [*shape.tag, *(field.key for field in shape.fields.values())]
            entries = [_Entry(keys[index] if index < len(keys) else index, item) for index, item in enumerate(value)]
        if entries is None:
            self._note_misplaced(shape, value)
            return value

        written: dict[Any, Any] = {}
        for key, item, field in self._match_fields(shape, entries):
            is_final = field is None or (self._is_serialized and field.name in shape.serialized_fields)
            written[key] = item if field is None or is_final else (yield shape.field_shapes[field.name], item)
        if not self._is_serialized and shape.nested_validator is None:
            return (yield from self._complete(shape, value, written))
        return list(written.values()) if _is_array(value) else written

    def _visit_model(self, shape: RecordShape, model: Any) -> Step:
        """Filter an instance of a model, which may be a subclass of the declared class, or unrelated to it."""
        own_shape = shape_of(type(model))
        if not isinstance(own_shape, RecordShape):
            return self._filter_foreign_model(shape, model)

        output, has_declared_types = self._serialize_as_own_class(model)
        if not isinstance(output, dict):
            return output
        has_declared_types &= not own_shape.has_duck_typing

        entries = [_Entry(key, item, own_shape.fields_by_key.get(key)) for key, item in output.items()]
        written: dict[Any, Any] = {}
        for key, item, field in self._match_fields(shape, entries, keeps_unknown=shape.has_serializer):
            written[key] = item
            if field is None or field.has_serializer:
                continue
            source = own_shape.fields.get(field.name)
            if has_declared_types and source is not None and source.annotation == field.annotation:
                continue  # pydantic has limited it to that annotation.
            written[key] = self.filter_serialized(shape.field_shapes[field.name], item)
        if not self._is_serialized and shape.nested_validator is None:
            return (yield from self._complete(shape, None, written))
        return written

    def _filter_foreign_model(self, shape: Shape, model: Any) -> Any:
        """Filter a root model, or a model in the place of a container."""
        output, _ = self._serialize_as_own_class(model)
        return self.filter_serialized(shape, output)

    def _serialize_as_own_class(self, model: Any) -> tuple[Any, bool]:
        """Return what a model writes by itself, and whether the values of its fields have their declared types."""
        validator = find_validator(type(model))
        if validator is None:
            raise TypeError(f"pydantic cannot serialize the model {type(model).__name__}")
        try:
            return validator.serialize(model, self._keeps_bytes, strict=True), True
        except ValueError:
            return validator.serialize(model, self._keeps_bytes), False

    def _match_fields(
        self, shape: RecordShape, entries: list[_Entry], keeps_unknown: bool = False
    ) -> list[tuple[Any, Any, Field | None]]:
        """Return the key, value and declared field of each entry that may be sent, and note the others.

        Args:
            keeps_unknown: Whether to keep the keys that do not come from a field of the value's class.
        """
        matches: list[tuple[Any, Any, Field | None]] = []
        present = set()
        for key, item, source in entries:
            field = _find_field(shape, key, source)
            if field is not None:
                present.add(field.name)

            if key in shape.tag:
                self.differences.wrong_tags += item != shape.tag[key]
                matches.append((key, item, None))
            elif field is None and source is None and (keeps_unknown or shape.allows_extra):
                matches.append((key, item, None))
            elif field is None or field.is_excluded:
                self.differences.undeclared.append(key)
            elif not self._is_serialized:
                matches.append((field.key, item, field))
            else:
                matches.append((key, item, field))

        expected = (field for field in shape.fields.values() if field.is_required and not field.is_excluded)
        self.differences.misfits += sum(field.name not in present for field in expected)
        return matches

    def _complete(self, shape: RecordShape, value: Any, written: dict[Any, Any]) -> Step:
        """Give a record that msgspec describes its declared tag, defaults and layout."""
        completed = dict(shape.tag)
        for field in shape.fields.values():
            if field.key in written:
                completed[field.key] = written[field.key]
            elif field.is_excluded or field.is_computed or (shape.omits_defaults and not shape.is_array):
                continue
            elif isinstance(value, msgspec.Struct) and getattr(value, field.name, msgspec.UNSET) is not msgspec.UNSET:
                # A subclass has omitted a default, which may be its own.
                completed[field.key] = yield shape.field_shapes[field.name], getattr(value, field.name)
            elif field.create_default is not None:
                completed[field.key] = yield shape.field_shapes[field.name], field.create_default()
            elif field.is_required:
                self._note_form(f"the field {field.key!r} is missing")
        if shape.allows_extra:
            completed |= written
        return list(completed.values()) if shape.is_array else completed

    def _note_misplaced(self, shape: Shape, value: Any) -> None:
        """Note a value of another kind than its shape. A single value is tolerated, because it reveals no field."""
        if not _has_parts(value):
            self.differences.misfits += 1
            return
        self.differences.misplaced += 1
        self._note_form(f"a {type(value).__name__} stands for {annotationlib.type_repr(shape.annotation)}")

    def _note_form(self, text: str) -> None:
        self.differences.form = self.differences.form or text


def misfit_error(reason: str) -> TypeError:
    """Return the error for a result that must not be sent. ``reason`` must not quote a value."""
    return TypeError(f"the result does not fit the return annotation: {reason}")


def _is_final(shape: Shape, value: Any) -> bool:
    """Return whether a part needs no visit. Records always get one, or each level would check all below it again."""
    return not shape.needs_check or (not shape.has_records and shape.is_exact(value))


def _visit_each(parts: Iterable[tuple[Shape, Any]]) -> Step:
    results = []
    for part in parts:
        results.append((yield part))  # noqa: PERF401 - a comprehension cannot yield
    return results


def _find_field(shape: RecordShape, key: Any, source: Field | None) -> Field | None:
    return (source and shape.fields.get(source.name)) or shape.fields_by_key.get(key)


def _entries_of(value: Any) -> list[_Entry] | None:
    """Return what msgspec would write for a dictionary or a record, or None if ``value`` is neither."""
    if isinstance(value, dict):
        return [_Entry(key, item) for key, item in value.items()]
    if type(value) in SCALAR_TYPES or isinstance(value, tuple | enum.Enum) or not is_record_class(type(value)):
        return None

    shape = shape_of(type(value))
    assert isinstance(shape, RecordShape)
    fields = {field.key: field for field in shape.fields.values() if not field.is_computed}
    keys = [*shape.tag, *fields]
    if shape.omits_defaults or hasattr(value, "__attrs_attrs__"):
        # Only msgspec knows which of these it writes, and in which order.
        written = msgspec.to_builtins(value, enc_hook=lambda _: None)
        keys = keys[: len(written)] if shape.is_array else list(written)

    entries = []
    for key in keys:
        field = fields.get(key)
        item = shape.tag[key] if key in shape.tag else getattr(value, field.name if field else key, msgspec.UNSET)
        if item is not msgspec.UNSET:
            entries.append(_Entry(key, item, field))
    return entries


def _needs_conversion(shape: Shape, value: Any) -> bool:
    """Return whether pydantic must validate ``value`` before it writes it."""
    if shape.has_secrets and not shape.has_records:
        return not shape.is_exact(value)  # A secret is masked only once it has been converted.
    # Validating an instance would run its model validators again, which may change a room's state.
    return not _consists_of_instances(shape, value)


def _consists_of_instances(shape: Shape, value: Any) -> bool:
    """Return whether the outermost records in ``value`` are instances of their classes, and not rows to convert."""
    if not shape.has_records:
        return True
    match shape:
        case AnnotatedShape() | AliasShape(cls=None):
            return _consists_of_instances(shape.inner, value)
        case UnionShape():
            members = (member for member in shape.members if member.has_records or type(value) in SCALAR_TYPES)
            return any(_consists_of_instances(member, value) for member in members)
        case ArrayShape() | MappingShape() if type(value) is shape.cls:
            items = value.values() if shape.cls is dict else value
            return all(_consists_of_instances(shape.item, item) for item in items)
        case TupleShape() if type(value) is tuple:
            return all(map(_consists_of_instances, shape.items, value, strict=False))
    return shape.cls not in (dict, *ARRAY_TYPES) and shape.cls in type(value).__mro__


def _has_parts(value: Any) -> bool:
    """Return whether ``value`` is written as an object or an array."""
    return isinstance(value, (dict, *ARRAY_TYPES)) or is_record_class(type(value)) or is_message(value)


def _is_array(value: Any) -> bool:
    return isinstance(value, ARRAY_TYPES) or (isinstance(value, msgspec.Struct) and value.__struct_config__.array_like)


def _describe_failure(error: ValueError) -> str:
    """Say why pydantic could not convert a value. Its own message would quote the value."""
    from pydantic import ValidationError

    if not isinstance(error, ValidationError):
        return f"pydantic could not convert it ({type(error).__name__})"
    first = error.errors()[0]
    place = ".".join(map(str, first["loc"])) or "the value"
    return f"{place}: {first['type']}"
