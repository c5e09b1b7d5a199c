"""Describes Protocol Buffers schemas in Python, and generates ``.proto`` text and message classes from them.

    File ─▶ text(file)                 for readers and code generators
         └▶ GeneratedClasses(file)     google.protobuf classes and reflection descriptors (extra ``grpc``)

Source: https://protobuf.dev/reference/protobuf/proto3-spec. A field without a label has implicit presence, which means
that a zero value cannot be distinguished from an absent field.
"""

from __future__ import annotations

from collections.abc import Iterator
from textwrap import wrap
from typing import Any, Final, Literal

import msgspec

Label = Literal["", "optional", "repeated", "map"]
"""A field's label. ``map`` means a map from strings to the field's type."""

SCALARS: Final = {"double": 1, "int64": 3, "uint64": 4, "bool": 8, "string": 9, "bytes": 12, "uint32": 13, "int32": 5}
"""Maps the name of each scalar type to its number in ``FieldDescriptorProto.Type``."""
MESSAGE_TYPE: Final = 11
ENUM_TYPE: Final = 14
COMMENT_LETTERS_MAX: Final = 110
ENTRY: Final = "Entry"
_LABEL_OPTIONAL: Final = 1
_LABEL_REPEATED: Final = 3


class Field(msgspec.Struct, frozen=True):
    """A message field. ``type`` is one of ``SCALARS``, or the name of a message or enum."""

    number: int
    name: str
    type: str
    label: Label = ""
    about: str = ""


class Enumeration(msgspec.Struct, frozen=True):
    """An enum nested in a message. Its first value must be 0."""

    name: str
    values: dict[str, int]
    about: str = ""


class MessageDefinition(msgspec.Struct, frozen=True):
    """The schema of one message type."""

    name: str
    fields: tuple[Field, ...] = ()
    about: str = ""
    enumerations: tuple[Enumeration, ...] = ()


class Method(msgspec.Struct, frozen=True):
    """An RPC method. ``asks`` enables client streaming and ``answers`` enables server streaming."""

    name: str
    request: str
    reply: str
    about: str = ""
    asks: bool = False
    answers: bool = False


class Service(msgspec.Struct, frozen=True):
    """A gRPC service, whose methods are served at ``/PACKAGE.NAME/METHOD``."""

    name: str
    methods: tuple[Method, ...]
    about: str = ""


class File(msgspec.Struct, frozen=True):
    """One ``.proto`` file."""

    name: str
    package: str
    shapes: tuple[MessageDefinition, ...]
    service: Service | None
    about: str = ""

    @property
    def service_name(self) -> str:
        """The fully qualified name of the service."""
        assert self.service is not None
        return f"{self.package}.{self.service.name}"

    def path(self, method: str) -> str:
        """Return the HTTP path of ``method``."""
        return f"/{self.service_name}/{method}"


# --- the text -----------------------------------------------------------------------------------------------------


def text(file: File) -> str:
    """Render ``file`` as ``.proto`` source."""
    return "\n".join(_file_lines(file)) + "\n"


def _file_lines(file: File) -> Iterator[str]:
    yield from _comment_lines(file.about, "")
    yield from ('syntax = "proto3";', "", f"package {file.package};", "")
    if file.service is not None:
        yield from _service_lines(file.service, file.package)

    for definition in file.shapes:
        yield ""
        yield from _comment_lines(definition.about, "")
        yield f"message {definition.name} {{"
        for enumeration in definition.enumerations:
            yield from _comment_lines(enumeration.about, "  ")
            yield f"  enum {enumeration.name} {{"
            yield from (f"    {name} = {number};" for name, number in enumeration.values.items())
            yield "  }"
        for field in definition.fields:
            yield from _comment_lines(field.about, "  ")
            yield f"  {declaration(field)};"
        yield "}"


def _service_lines(service: Service, package: str) -> Iterator[str]:
    yield from _comment_lines(service.about, "")
    yield f"service {service.name} {{"
    for method in service.methods:
        yield from _comment_lines(method.about, "  ")
        # Qualify the types, because a method may have the same name as a message.
        request_type = f".{package}.{method.request}"
        if method.asks:
            request_type = f"stream {request_type}"
        reply_type = f".{package}.{method.reply}"
        if method.answers:
            reply_type = f"stream {reply_type}"
        yield f"  rpc {method.name}({request_type}) returns ({reply_type});"
    yield "}"


def declaration(field: Field) -> str:
    """Render the declaration of ``field``, without its comment."""
    kind = f"map<string, {field.type}>" if field.label == "map" else f"{field.label} {field.type}".lstrip()
    return f"{kind} {field.name} = {field.number}"


def _comment_lines(description: str, indent: str) -> Iterator[str]:
    for line in wrap(description, COMMENT_LETTERS_MAX - len(indent), break_long_words=False, break_on_hyphens=False):
        yield f"{indent}// {line}"


# --- descriptors and classes --------------------------------------------------------------------------------------


class GeneratedClasses:
    """Holds the message classes generated from some ``.proto`` files, and the data for gRPC reflection.

    The classes are indexed by unqualified name.
    """

    def __init__(self, *files: File) -> None:
        from google.protobuf import descriptor_pool, message_factory

        self._pool = descriptor_pool.DescriptorPool()
        self._classes: dict[str, Any] = {}
        self.written: dict[str, bytes] = {}
        """Each file's serialized descriptor, keyed by the file name and by every full name that the file declares."""
        for file in files:
            data = descriptor(file).SerializeToString()
            self._pool.AddSerializedFile(data)

            names = [file.name]
            if file.service is not None:
                names.append(file.service_name)
                names += [f"{file.service_name}.{method.name}" for method in file.service.methods]
            for definition in file.shapes:
                full_name = f"{file.package}.{definition.name}"
                names.append(full_name)
                names += [f"{full_name}.{enumeration.name}" for enumeration in definition.enumerations]
                message_descriptor = self._pool.FindMessageTypeByName(full_name)
                self._classes[definition.name] = message_factory.GetMessageClass(message_descriptor)
            self.written.update(dict.fromkeys(names, data))

    def __getitem__(self, name: str) -> Any:
        return self._classes[name]


def descriptor(file: File) -> Any:
    """Build the ``FileDescriptorProto`` that ``protoc`` would produce for ``file``, without comments."""
    from google.protobuf.descriptor_pb2 import FileDescriptorProto

    proto = FileDescriptorProto(name=file.name, package=file.package, syntax="proto3")
    enum_names = {enumeration.name for definition in file.shapes for enumeration in definition.enumerations}
    for definition in file.shapes:
        message_proto = proto.message_type.add(name=definition.name)
        for enumeration in definition.enumerations:
            enum_proto = message_proto.enum_type.add(name=enumeration.name)
            for name, number in enumeration.values.items():
                enum_proto.value.add(name=name, number=number)

        scope = f".{file.package}.{definition.name}"
        for field in definition.fields:
            _add_field(message_proto, field, file.package, scope, field.type in enum_names)
        # Like protoc, put the synthetic oneofs of optional fields last.
        for field in definition.fields:
            if field.label == "optional":
                message_proto.field[definition.fields.index(field)].oneof_index = len(message_proto.oneof_decl)
                message_proto.oneof_decl.add(name=f"_{field.name}")

    if file.service is None:
        return proto
    service = proto.service.add(name=file.service.name)
    for method in file.service.methods:
        method_proto = service.method.add(
            name=method.name,
            input_type=f".{file.package}.{method.request}",
            output_type=f".{file.package}.{method.reply}",
        )
        if method.asks:
            method_proto.client_streaming = True
        if method.answers:
            method_proto.server_streaming = True
    return proto


def _add_field(message_proto: Any, field: Field, package: str, scope: str, is_enum: bool) -> None:
    """Add a field to a message descriptor. A map becomes a repeated field of a nested entry type."""
    label = _LABEL_REPEATED if field.label in ("repeated", "map") else _LABEL_OPTIONAL
    options: dict[str, Any] = {"number": field.number, "label": label}
    type_options: dict[str, Any] = {"type": SCALARS.get(field.type, MESSAGE_TYPE)}
    if is_enum:
        type_options = {"type": ENUM_TYPE, "type_name": f"{scope}.{field.type}"}
    elif field.type not in SCALARS:
        type_options["type_name"] = f".{package}.{field.type}"

    if field.label == "map":
        name = _camel_case(f"_{field.name}") + ENTRY
        entry = message_proto.nested_type.add(name=name)
        entry.options.map_entry = True
        entry.field.add(name="key", json_name="key", number=1, label=_LABEL_OPTIONAL, type=SCALARS["string"])
        entry.field.add(name="value", json_name="value", number=2, label=_LABEL_OPTIONAL, **type_options)
        type_options = {"type": MESSAGE_TYPE, "type_name": f"{scope}.{name}"}

    if field.label == "optional":
        options["proto3_optional"] = True
    message_proto.field.add(name=field.name, json_name=_camel_case(field.name), **options, **type_options)


def _camel_case(name: str) -> str:
    first, *others = name.split("_")
    return first + "".join(word.capitalize() for word in others)
