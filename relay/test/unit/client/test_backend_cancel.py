"""Tests to which node ``Backend.cancel`` addresses its request."""

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.schema._jobs import CANCEL_JOB, WITHDRAW_JOB
from relay.backend import Backend

REQUEST_TYPES = {operation.name: operation.request for operation in (CANCEL_JOB, WITHDRAW_JOB)}


class AddressedNodeTests(SynchronousTestCase):
    def addressed_node(self, **options):
        requests = []

        def request(backend, operation, **fields):
            requests.append(msgspec.convert(fields, REQUEST_TYPES[operation]))
            return {"outcome": "cancelled"}

        self.patch(Backend, "request", request)
        Backend("http://127.0.0.1:1", api_key="k" * 40).cancel("mail", 7, **options)
        return requests[0].node

    def test_default_is_the_receiving_node(self):
        self.assertEqual(self.addressed_node(), "")

    def test_named_node(self):
        self.assertEqual(self.addressed_node(node="west"), "west")

    def test_named_node_with_a_cancel_key(self):
        self.assertEqual(self.addressed_node(node="west", cancel_key="secret"), "west")
