"""Generates annotations that mix models, structs, dataclasses and containers, each with a value.

An example is the source text of a module. A failure therefore prints a program that reproduces it, and another process,
such as a node of an earlier release, can import the same types.
"""

import sys
from dataclasses import dataclass
from hashlib import sha256
from types import ModuleType
from typing import NamedTuple

from hypothesis import strategies as st

HIDDEN_TEXT = "hidden-text"
"""The value of the fields that no schema lists: those that a subclass adds, private attributes, and excluded texts."""
SECRET_TEXT = "secret-text"
"""The value of every secret."""

IMPORTS = """\
import dataclasses, datetime, decimal, enum, uuid
from typing import Annotated, Generic, Literal, Optional, TypeVar, Union

import msgspec, pydantic
from pydantic import BaseModel, Field, PlainSerializer, PrivateAttr, RootModel, SecretStr, computed_field
from pydantic.alias_generators import to_camel
from typing_extensions import TypedDict

T = TypeVar("T")
"""

SCALARS = {
    "int": ("0", "7", "-9007199254740993"),
    "str": ("''", "'text'", "'größe'"),
    "bool": ("False", "True"),
    "float": ("0.0", "1.5"),
    "Literal['on', 'off']": ("'on'", "'off'"),
    "datetime.datetime": ("datetime.datetime(2030, 1, 2, 3, 4, 5, tzinfo=datetime.UTC)",),
    "decimal.Decimal": ("decimal.Decimal('1.10')",),
    "uuid.UUID": ("uuid.UUID(int=5)",),
}

LEAVES = ("scalar", "enum", "bytes", "set", "constraint", "secret", "serializer", "scalar union")
RECORDS = ("model", "struct", "dataclass", "pydantic dataclass", "typed dict")
SPECIAL_MODELS = ("root model", "generic model", "recursive model")
CONTAINERS = ("list", "dict", "tuple", "optional")
UNIONS = ("smart union", "ordered union", "discriminated union", "callable union", "struct union", "mixed union")
FIELD_OPTIONS = ("default", "default factory")
PYDANTIC_FIELD_OPTIONS = ("alias", "serialization alias", "validation alias", "excluded field")
CLASS_OPTIONS = (
    "subclass",
    "camel case",
    "forbidden extras",
    "computed field",
    "field serializer",
    "private attribute",
)
FEATURES = frozenset(
    LEAVES + RECORDS + SPECIAL_MODELS + CONTAINERS + UNIONS + FIELD_OPTIONS + PYDANTIC_FIELD_OPTIONS + CLASS_OPTIONS
)
"""What an example can contain. A mixed union, of a struct and a model, can be encoded, but no library decodes it."""

_ONLY_IN_MSGSPEC = frozenset(("struct", "struct union", "mixed union"))
_ONLY_IN_PYDANTIC = frozenset(UNIONS) - _ONLY_IN_MSGSPEC


@dataclass(frozen=True, repr=False)
class TypedValue:
    """One example.

    Attributes:
        source: A module that defines the type ``Annotation``, and ``value``, which has that type.
        features: The members of ``FEATURES`` that the type uses.
    """

    source: str
    features: frozenset

    def load(self):
        """Run the source, and return the module. Each call creates new classes."""
        module = ModuleType(f"generated_{sha256(self.source.encode()).hexdigest()[:12]}")
        sys.modules[module.__name__] = module  # Both libraries look for a class's module there.
        exec(self.source, vars(module))
        return module

    def __repr__(self):
        return self.source.removeprefix(IMPORTS)


@st.composite
def typed_values(draw, roots=None, without=(), depth=3, prefix=""):
    """Generate a ``TypedValue``.

    Args:
        roots: The features from which the outermost type is chosen, such as ``RECORDS``. By default, it can be any.
        without: The features to leave out.
        depth: How many records, containers and unions can enclose each other.
        prefix: The start of every class's name, for examples that share a schema.
    """
    writer = _ModuleWriter(draw, frozenset(without), prefix)
    root = writer.write_root(roots, depth)
    source = "\n".join([IMPORTS, *writer.classes, f"Annotation = {root.annotation}\nvalue = {root.value}\n"])
    return TypedValue(source, frozenset(writer.features))


class _Term(NamedTuple):
    """The expressions for a type and for one of its values."""

    annotation: str
    value: str


class _Field(NamedTuple):
    """A line in a class, and the argument that gives the field a value."""

    declaration: str
    argument: str


class _ModuleWriter:
    """Draws one type, and collects the classes that it needs.

    The argument ``in_pydantic`` says which library reads the enclosing type. pydantic supports no structs, and msgspec
    no unions of models.
    """

    def __init__(self, draw, without, prefix):
        self._draw = draw
        self._without = without
        self._prefix = prefix
        self.classes = []
        self.features = set()

    def write_root(self, roots, depth):
        kind = self._choose(roots or RECORDS * 3 + CONTAINERS + UNIONS + SPECIAL_MODELS + LEAVES)
        return self._write_kind(kind, depth - 1, in_pydantic=self._draw(st.booleans()))

    def _choose(self, features):
        feature = self._draw(st.sampled_from([each for each in features if each not in self._without]))
        if feature is not None:
            self.features.add(feature)
        return feature

    def _wants(self, feature):
        return self._choose((None, None, None, feature)) is not None

    def _define(self, stem, bases, lines, decorator=""):
        """Add a class, and return its name. In ``lines``, the word SELF stands for that name."""
        name = f"{self._prefix}{stem}{len(self.classes)}"
        body = "".join(f"    {line}\n" for line in lines).replace("SELF", name)
        self.classes.append(f"{decorator}class {name}({', '.join(bases)}):\n{body}")
        return name

    def _write_any(self, depth, in_pydantic):
        kinds = ("scalar", "scalar", *LEAVES)
        if depth > 0:
            kinds += ("model", "model", *RECORDS, *CONTAINERS, *UNIONS, *SPECIAL_MODELS)
        unsupported = _ONLY_IN_MSGSPEC if in_pydantic else _ONLY_IN_PYDANTIC
        kind = self._choose([each for each in kinds if each not in unsupported])
        return self._write_kind(kind, depth - 1, in_pydantic)

    def _write_kind(self, kind, depth, in_pydantic):
        if kind in LEAVES:
            return self._write_leaf(kind)
        if kind in RECORDS:
            return self._write_record(kind, depth, in_pydantic)
        if kind in CONTAINERS:
            return self._write_container(kind, self._write_any(depth, in_pydantic))
        if kind in SPECIAL_MODELS:
            return self._write_special_model(kind, self._write_any(depth, in_pydantic=True))
        return self._write_union(kind, depth)

    def _write_leaf(self, kind):
        match kind:
            case "scalar":
                annotation = self._draw(st.sampled_from(list(SCALARS)))
                return _Term(annotation, self._draw(st.sampled_from(SCALARS[annotation])))
            case "enum":
                name = self._define("Color", ["enum.Enum"], ["RED = 'red'", "BLUE = 'blue'"])
                return _Term(name, f"{name}.BLUE")
            case "bytes":
                return _Term("bytes", "b'data'")
            case "set":
                return _Term("set[int]", "{1, 2}")
            case "constraint":
                return _Term("Annotated[int, Field(gt=0)]", "3")
            case "secret":
                return _Term("SecretStr", f"SecretStr({SECRET_TEXT!r})")
            case "serializer":
                return _Term("Annotated[int, PlainSerializer(str, return_type=str)]", "9007199254740993")
            case "scalar union":
                return _Term("Union[int, str]", self._draw(st.sampled_from(("1", "'1'"))))

    def _write_container(self, kind, item):
        length = self._draw(st.sampled_from((1, 2, 1, 0)))
        match kind:
            case "list":
                return _Term(f"list[{item.annotation}]", f"[{', '.join([item.value] * length)}]")
            case "dict":
                key_type = self._draw(st.sampled_from((str, int)))
                pairs = ", ".join(f"{key_type(index)!r}: {item.value}" for index in range(length))
                return _Term(f"dict[{key_type.__name__}, {item.annotation}]", f"{{{pairs}}}")
            case "tuple":
                return _Term(f"tuple[int, {item.annotation}]", f"(1, {item.value})")
            case "optional":
                return _Term(f"Optional[{item.annotation}]", item.value if length else "None")

    def _write_special_model(self, kind, item):
        match kind:
            case "root model":
                name = self._define("Root", ["RootModel"], [f"root: {item.annotation}"])
                return _Term(name, f"{name}({item.value})")
            case "generic model":
                name = self._define("Page", ["BaseModel", "Generic[T]"], ["entries: list[T]"])
                # ``Field()`` creates a new object each time, so a second subscription would create a second class.
                self.classes.append(f"Filled{name} = {name}[{item.annotation}]\n")
                return _Term(f"Filled{name}", f"Filled{name}(entries=[{item.value}])")
            case "recursive model":
                name = self._define("Tree", ["BaseModel"], [f"leaf: {item.annotation}", "branches: list['SELF'] = []"])
                return _Term(name, f"{name}(leaf={item.value}, branches=[{name}(leaf={item.value})])")

    def _write_union(self, kind, depth):
        if kind == "struct union":
            members = [self._write_record("struct", depth, False, tag) for tag in ("first", "second")]
        elif kind == "mixed union":
            members = [self._write_record(record, depth, False) for record in ("struct", "model")]
        elif kind in ("discriminated union", "callable union"):
            members = [self._write_record("model", depth, True, tag) for tag in ("first", "second")]
        else:
            members = [self._write_record("model", depth, True), self._write_any(max(depth, 1), True)]

        first, second = (member.annotation for member in members)
        annotation = f"Union[{first}, {second}]"
        if kind == "ordered union":
            annotation = f"Annotated[{annotation}, Field(union_mode='left_to_right')]"
        elif kind == "discriminated union":
            annotation = f"Annotated[{annotation}, Field(discriminator='kind')]"
        elif kind == "callable union":
            tagged = f"Annotated[{first}, pydantic.Tag('first')], Annotated[{second}, pydantic.Tag('second')]"
            find_tag = "lambda item: item.get('kind') if isinstance(item, dict) else getattr(item, 'kind', None)"
            annotation = f"Annotated[Union[{tagged}], pydantic.Discriminator({find_tag})]"
        return _Term(annotation, self._draw(st.sampled_from(members)).value)

    def _write_record(self, kind, depth, in_pydantic, tag=""):
        self.features.add(kind)
        is_camel = kind in ("model", "struct") and self._wants("camel case")
        fields = [
            self._write_field(kind, f"{word}_field", depth, in_pydantic, is_camel)
            for word in ("first", "second", "third")[: self._draw(st.integers(1, 3))]
        ]
        if kind == "model" and tag:
            fields.append(_Field(f"kind: Literal[{tag!r}]", f"kind={tag!r}"))
        if kind in ("model", "pydantic dataclass") and self._wants("field serializer"):
            serializer = "pydantic.field_serializer('price')(lambda price: round(price, 1))"
            fields.append(_Field(f"price: float\n    round_price = {serializer}", "price=1.25"))

        lines = [field.declaration for field in fields]
        arguments = [field.argument for field in fields]
        if kind in ("model", "pydantic dataclass") and self._wants("computed field"):
            lines += ["@computed_field", "@property", "def total_count(self) -> int: return 42"]
        has_private_attribute = kind == "model" and self._wants("private attribute")
        if has_private_attribute:
            lines += ["_note: str = PrivateAttr('')", f"def noted(self): self._note = {HIDDEN_TEXT!r}; return self"]

        decorator = {
            "dataclass": "@dataclasses.dataclass(kw_only=True)\n",
            "pydantic dataclass": "@pydantic.dataclasses.dataclass(kw_only=True)\n",
        }.get(kind, "")
        stem = kind.title().replace(" ", "")
        name = constructor = self._define(stem, self._write_bases(kind, is_camel, tag), lines, decorator)
        if kind != "typed dict" and self._wants("subclass"):
            constructor = self._define(f"Sub{stem}", [name], ["password_hash: str"], decorator)
            arguments.append(f"password_hash={HIDDEN_TEXT!r}")
        value = f"{constructor}({', '.join(arguments)})"
        return _Term(name, f"{value}.noted()" if has_private_attribute else value)

    def _write_bases(self, kind, is_camel, tag):
        bases = []
        if kind == "typed dict":
            bases.append("TypedDict")
        elif kind == "model":
            bases.append("BaseModel")
            if is_camel:
                bases.append("alias_generator=to_camel, populate_by_name=True")
            if self._wants("forbidden extras"):
                bases.append("extra='forbid'")
        elif kind == "struct":
            bases.append("msgspec.Struct, kw_only=True")
            if is_camel:
                bases.append("rename='camel'")
            if tag:
                bases.append(f"tag={tag!r}")
        return bases

    def _write_field(self, record, name, depth, in_pydantic, is_camel):
        is_pydantic_record = record in ("model", "pydantic dataclass")
        options = (None, None)
        if record != "typed dict":
            options += FIELD_OPTIONS
        if is_pydantic_record:
            options += PYDANTIC_FIELD_OPTIONS
        option = self._choose(options)

        if option == "default":
            return _Field(f"{name}: int = 10", f"{name}={self._draw(st.sampled_from((10, 50)))}")
        if option == "default factory":
            function = {"struct": "msgspec.field", "dataclass": "dataclasses.field"}.get(record, "Field")
            return _Field(f"{name}: list[int] = {function}(default_factory=list)", f"{name}=[4]")
        if option == "excluded field" and self._draw(st.booleans()):
            return _Field(f"{name}: str = Field('', exclude=True)", f"{name}={HIDDEN_TEXT!r}")

        if record == "pydantic dataclass" and not in_pydantic:
            term = self._write_any(0, in_pydantic)  # Both libraries must support the fields of this class.
        else:
            term = self._write_any(depth, is_pydantic_record or (in_pydantic and record != "struct"))
        if option is None:
            return _Field(f"{name}: {term.annotation}", f"{name}={term.value}")

        alias = name.replace("_field", "Alias")
        setting = "exclude=True" if option == "excluded field" else f"{option.replace(' ', '_')}={alias!r}"
        keyword = alias if option in ("alias", "validation alias") and not is_camel else name
        if self._draw(st.booleans()):
            return _Field(f"{name}: Optional[{term.annotation}] = Field(None, {setting})", f"{keyword}={term.value}")
        return _Field(f"{name}: {term.annotation} = Field({setting})", f"{keyword}={term.value}")
