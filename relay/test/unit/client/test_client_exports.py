"""Tests for the names that ``relay.client`` exports."""

from __future__ import annotations

import subprocess
import sys

from twisted.trial.unittest import SynchronousTestCase

import relay.client
from relay.client import aio
from relay.client.direct.conversation import Direct


def modules_after(statement):
    """Return the modules that ``statement`` loads in a new interpreter that has imported ``relay``."""
    program = f"import sys, typing, relay; before = set(sys.modules); {statement}; print(*set(sys.modules) - before)"
    return set(subprocess.check_output([sys.executable, "-c", program], text=True, timeout=60).split())


class ExportTests(SynchronousTestCase):
    def test_every_export_resolves(self):
        for name in relay.client.__all__:
            self.assertEqual(getattr(relay.client, name).__name__, name)
            self.assertIn(name, dir(relay.client))
        self.assertIs(relay.client.connect, aio.connect)

    def test_unknown_name_raises_attribute_error(self):
        error = self.assertRaises(AttributeError, getattr, relay.client, "conect")
        self.assertEqual(str(error), "module 'relay.client' has no attribute 'conect'")

    def test_import_loads_nothing_else(self):
        loaded = {name for name in modules_after("import relay.client") if not name.startswith("importlib")}
        self.assertEqual(loaded - sys.stdlib_module_names, {"relay.client"})
        self.assertNotIn("asyncio", loaded)

    def test_exports_do_not_load_twisted(self):
        loaded = modules_after("from relay.client import *")
        self.assertIn("relay.client.aio", loaded)
        self.assertNotIn("twisted", loaded)

    def test_pull_is_an_alias_of_call(self):
        client = relay.client.Client
        self.assertEqual(
            [client.pull, client.pull_stream, client.on_pull, Direct.pull],
            [client.call, client.call_stream, client.on_call, Direct.call],
        )
