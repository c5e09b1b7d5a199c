"""Tests for ``$config`` on a node that has neither a cluster nor Redis."""

from relay.errors import Denied
from relay.test.support.fixtures.in_process import InProcessCase


class LocalConfigTests(InProcessCase):
    def setUp(self):
        self.start()

    def test_document_is_read_back(self):
        client = self.connect()
        self.wait(client.config.put("prices", "tea = 2", format="toml"))
        self.assertEqual(self.wait(client.config.get("prices")).value, {"tea": 2})

    def test_client_from_another_host_is_refused(self):
        self.assertRaises(Denied, self.wait, self.connect_outside().config.get("prices"))

    def test_permission_for_keys_does_not_cover_it(self):
        client = self.connect(permissions={"call": ["**", "$raft.**"], "subscribe": ["**"]})
        self.assertRaises(Denied, self.wait, client.config.get("prices"))

    def test_reader_cannot_write(self):
        client = self.connect(permissions={"call": ["$config.**"], "subscribe": ["config.**"]})
        self.assertRaises(Denied, self.wait, client.config.put("prices", 1))
