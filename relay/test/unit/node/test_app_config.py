"""Tests for the ``$config.…`` procedures, which store application configuration in the cluster's key-value store."""

from __future__ import annotations

import json
from typing import Any

from twisted.internet.defer import maybeDeferred
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.app import Application
from relay.config import Handlers
from relay.config.auth import Permit
from relay.core.metrics import Metrics
from relay.core.rpc.system_access import SystemProcedureGuard
from relay.node.config_sources.app_config import TEXT_LETTERS_MAX, AppConfig, Format, encode_entry
from relay.test.support.fakes_raft import FakeCluster
from relay.test.support.fixtures.core import Core, FakeClient
from relay.wire import kinds


class FormatTests(SynchronousTestCase):
    def test_all_formats_read_the_same(self):
        texts: tuple[tuple[Format, str], ...] = (
            ("json", '{"shop": {"tag": ["a", "b"]}}'),
            ("yaml", "shop:\n  tag: [a, b]"),
            ("toml", '[shop]\ntag = ["a", "b"]'),
            ("xml", "<shop><tag>a</tag><tag>b</tag></shop>"),
        )
        for form, text in texts:
            self.assertEqual(json.loads(encode_entry(text, form))["value"], {"shop": {"tag": ["a", "b"]}})
        self.assertEqual(json.loads(encode_entry('<a n="1"> x </a>', "xml"))["value"], {"a": {"@n": "1", "#text": "x"}})

    def test_invalid_documents_are_refused(self):
        for form, text in (
            ("json", "{"),
            ("json", '{"a": 1, "a": 2}'),
            ("json", "[" * 60_000),
            ("toml", "a ="),
            ("xml", "<a>"),
            ("yaml", "a: &x [1]\nb: *x"),
            ("yaml", "!!python/name:os.getpid"),
            ("yaml", "{null: 1}"),
            ("xml", '<!DOCTYPE a [<!ENTITY e "x">]><a>&e;</a>'),
            ("xml", "<a>" * 9000 + "</a>" * 9000),
        ):
            self.assertRaises(errors.BadBody, encode_entry, text, form)


class ProcedureTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.start(Handlers())

    def start(self, handlers: Handlers) -> None:
        self.core = Core()
        cluster = FakeCluster(self.core.clock, watches_max=1)
        application = Application(self.core.node, handlers, self.core.clock, Metrics())
        self.addCleanup(application.stop)
        application.add(AppConfig(cluster.keys[2], maybeDeferred), own=True)
        self.core.hub.add_local_providers(application.providers())
        self.core.hub.system_procedure_guards["$config"] = SystemProcedureGuard("$config", local=False)
        self.core.permit = Permit(call=("$config.*",), publish=("config.**",), subscribe=("config.**",))
        self.ops = self.core.connect("ops")

    def call(self, guest: FakeClient, verb: str, **arguments: Any) -> Any:
        """Return the result, or the error code."""
        seq = guest.send(kinds.PULL, f"$config.{verb}", arguments)
        self.core.pass_time(0.5)
        reply = guest.reply_to(seq)
        return json.loads(reply.body) if reply.kind == kinds.REPLY else reply.get(kinds.ERROR_CODE)

    def test_put_and_get(self):
        """A stale revision or an invalid document changes nothing."""
        self.assertEqual(self.call(self.ops, "get", name="shop"), errors.NotFound.code)
        revision = self.call(self.ops, "put", name="shop", text="open: true", format="yaml", revision=0)["revision"]
        self.assertEqual(self.call(self.ops, "put", name="shop", text="1", revision=0), errors.Conflict.code)
        for text in ("{", "1" * (TEXT_LETTERS_MAX + 1)):
            self.assertEqual(self.call(self.ops, "put", name="shop", text=text), errors.BadBody.code)
        self.assertEqual(
            self.call(self.ops, "get", name="shop"),
            {"name": "shop", "revision": revision, "format": "yaml", "text": "open: true", "value": {"open": True}},
        )

    def test_misspelt_revision_is_refused(self):
        self.assertEqual(self.call(self.ops, "put", name="shop", text="1", revison=7), errors.BadBody.code)

    def test_revision_is_refused_where_it_would_have_no_effect(self):
        self.call(self.ops, "put", name="shop", text="1")
        for verb in ("get", "watch", "delete"):
            self.assertEqual(self.call(self.ops, verb, name="shop", revision=7), errors.BadBody.code, verb)

    def test_many_clients_share_node_watches(self):
        """There are more watching clients than ``watches_max``."""
        watchers = [self.core.connect(user) for user in ("ann", "bob")]
        for watcher in watchers:
            self.call(watcher, "watch", name="shop")
        for name, text in (("shop", "1"), ("shop.other", "2"), ("shop", "3")):
            self.call(self.ops, "put", name=name, text=text)
        self.assertEqual(self.call(self.ops, "delete", name="shop"), {"deleted": True})
        for watcher in watchers:
            self.assertEqual(
                [json.loads(reply.body)["value"] for reply in watcher.receive(kinds.REPLY)], [None, 1, 3, None]
            )

    def test_permissions_apply_by_name_and_realm(self):
        self.call(self.ops, "put", name="shop", text="1")
        self.assertEqual(self.call(self.core.connect("ops", realm="tenant"), "get", name="shop"), errors.NotFound.code)

        self.core.permit = Permit(call=("$config.*",), subscribe=("config.shop",))
        reader = self.core.connect("ann")
        self.assertEqual(self.call(reader, "get", name="shop")["value"], 1)
        self.assertEqual(self.call(reader, "watch", name="bank"), errors.Denied.code)
        self.assertEqual(self.call(reader, "put", name="shop", text="2"), errors.Denied.code)
        self.assertEqual(self.call(reader, "delete", name="shop"), errors.Denied.code)
