"""Checks that structs with ``gc=False`` hold only plain data. A reference cycle through one is never collected."""

import re
from importlib import import_module
from pathlib import Path

from msgspec import inspect
from twisted.trial.unittest import SynchronousTestCase

import relay

UNTRACKED_CLASS = re.compile(r"^class (\w+)\([^)]*gc=False", re.MULTILINE)
LOOSELY_TYPED = {"relay.wire.message.Message.fields", "relay.dialects.mqtt.packets.Publish.properties"}
"""Maps of protocol fields. Their values are typed as ``Any``, and must not refer back to the message."""


def is_plain(type_info, enclosing=()):
    """Return whether a type consists only of scalars, and of containers and structs of these."""
    if isinstance(type_info, inspect.AnyType | inspect.CustomType):
        return False
    if isinstance(type_info, inspect.StructType):
        if type_info.cls in enclosing:
            return type_info.cls.__struct_config__.frozen
        return all(is_plain(field.type, (*enclosing, type_info.cls)) for field in type_info.fields)

    members = [getattr(type_info, name) for name in ("type", "item_type", "value_type") if hasattr(type_info, name)]
    members += getattr(type_info, "types", ())
    members += getattr(type_info, "item_types", ())
    return all(is_plain(member, enclosing) for member in members)


class UntrackedStructTests(SynchronousTestCase):
    def test_untracked_structs_hold_only_plain_data(self):
        package = Path(relay.__file__).parent
        other_fields = set()
        for path in package.rglob("*.py"):
            module = ".".join(path.relative_to(package.parent).with_suffix("").parts)
            for name in UNTRACKED_CLASS.findall(path.read_text()):
                struct = inspect.type_info(getattr(import_module(module), name))
                other_fields |= {f"{module}.{name}.{field.name}" for field in struct.fields if not is_plain(field.type)}
        self.assertEqual(other_fields, LOOSELY_TYPED)
