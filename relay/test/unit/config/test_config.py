"""Tests for the invariants of the configuration structs in ``relay.config``."""

from __future__ import annotations

import re

import msgspec
import msgspec.inspect as inspect
from twisted.trial.unittest import SynchronousTestCase

from relay.cli.config_docs import sections
from relay.config import Config, Listener, Timing
from relay.config.auth import EVERYTHING, Permit
from relay.config.loader import schema as config_shape
from relay.test.support.paths import PACKAGE

SOURCES = PACKAGE


def settings() -> list[tuple[str, inspect.Field]]:
    """Return every setting as (section name, field)."""
    return [(cls.__name__, field) for cls, (_, shape) in sections().items() for field in shape.fields]


class StructTests(SynchronousTestCase):
    def test_every_setting_has_a_description(self):
        for name, field in settings():
            if not isinstance(config_shape.strip_metadata(field.type), inspect.StructType):
                self.assertTrue(config_shape.description(field.type), f"{name}.{field.name}")
        for cls in sections():
            self.assertTrue(cls.__doc__, cls)

    def test_sections_are_frozen_and_reject_unknown_names(self):
        for cls, (_, shape) in sections().items():
            self.assertTrue(cls.__struct_config__.frozen, cls)  # type: ignore[attr-defined]  # they are structs
            self.assertTrue(shape.forbid_unknown_fields, cls)

    def test_setting_names_state_their_units(self):
        """Durations are floats with ``_s`` in their name, and no other setting is a float."""
        for name, field in settings():
            for kind in config_shape.choices(field.type):
                if isinstance(kind, inspect.FloatType):
                    self.assertRegex(field.name, r"_s(_|$)", name)
                elif isinstance(kind, inspect.IntType):
                    self.assertNotRegex(field.name, r"(?<!per)_s(_|$)", name)

    def test_every_number_has_bounds(self):
        for name, field in settings():
            for kind in config_shape.choices(field.type):
                if isinstance(kind, inspect.IntType | inspect.FloatType):
                    minimum = kind.ge if kind.gt is None else kind.gt
                    self.assertIsNotNone(minimum, f"{name}.{field.name}")
                    self.assertIsNotNone(kind.le, f"{name}.{field.name}")

    def test_infinity_and_nan_are_rejected(self):
        for value in (float("inf"), float("-inf"), float("nan")):
            self.assertRaises(msgspec.ValidationError, msgspec.convert, {"timing": {"drain_s": value}}, Config)

    def test_every_setting_is_used(self):
        packages = [path for path in SOURCES.iterdir() if path.name not in ("test", "config")]
        packages = [path for path in packages if path.is_dir() or path.suffix == ".py"]
        sources = [source for path in packages for source in (path.rglob("*.py") if path.is_dir() else [path])]
        text = "\n".join(source.read_text("utf-8") for source in sources)
        words = set(re.findall(r"[.\"](\w+)", text))
        words.add("defaults_version")  # Only the loader reads it.
        self.assertEqual([f"{name}.{field.name}" for name, field in settings() if field.name not in words], [])

    def test_schema_covers_every_section(self):
        schema = msgspec.json.schema(Config)
        self.assertEqual({cls.__name__ for cls in sections()} - set(schema["$defs"]), set())
        limits = schema["$defs"]["Limits"]
        self.assertEqual(limits["properties"]["frame_bytes_max"]["minimum"], 1024)
        self.assertFalse(limits["additionalProperties"])

    def test_every_setting_type_has_a_description(self):
        for name, field in settings():
            self.assertTrue(config_shape.words(field.type), name)


class ValueTests(SynchronousTestCase):
    def test_defaults_are_valid(self):
        self.assertEqual(msgspec.convert(msgspec.to_builtins(Config()), Config), Config())

    def test_default_listeners_are_local(self):
        self.assertEqual(
            [(listener.address, listener.protocols) for listener in Config().listeners],
            [
                ("tcp:8080:interface=127.0.0.1", ("http", "websocket", "wamp", "mqtt", "centrifuge", "grpc")),
                ("tcp:8000:interface=127.0.0.1", ("relay", "wamp", "mqtt", "grpc")),
            ],
        )

    def test_default_permissions_allow_all_but_bind(self):
        allowed = {name for name in Permit.__struct_fields__ if getattr(EVERYTHING, name) == ("**",)}
        optional = {"history", "user_channels", "as_subscriber", "deny", "unmetered"}
        self.assertEqual(set(Permit.__struct_fields__) - allowed, {"bind", *optional})

    def test_requested_heartbeat_is_clamped(self):
        timing = Timing(heartbeat_s=20.0, heartbeat_s_min=2.0)
        self.assertEqual(
            [timing.heartbeat_for(requested_ms) for requested_ms in (0, 1, 5000, 60_000)], [20.0, 2.0, 5.0, 20.0]
        )

    def test_sections_are_keyword_only(self):
        """Adding a setting then cannot shift the position of another."""
        self.assertRaises(TypeError, Listener, "web", "tcp:80")
