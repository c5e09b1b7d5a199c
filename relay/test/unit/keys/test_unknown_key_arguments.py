"""Tests that an unknown argument of a key-value procedure is refused."""

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.app import Application
from relay.app.routing import routes_of
from relay.config import Handlers
from relay.core.metrics import Metrics
from relay.core.rpc.system_access import SystemProcedureGuard
from relay.keys.kv.commands import Limits
from relay.keys.procedures import KeyValueProcedures
from relay.keys.replica import KeyGroupProcedures
from relay.test.support.fakes_raft import FakeCluster
from relay.test.support.fixtures.core import Core, FakeClient
from relay.wire import kinds

ARGUMENTS = {
    "put": {"key": "a", "value": "1"},
    "get": {"key": "a"},
    "range": {},
    "delete": {"key": "a"},
    "txn": {"then": [{"do": "put", "key": "a", "value": "1"}]},
    "watch": {},
    "campaign": {"election": "e", "candidate": "c", "lease": 1},
    "resign": {"election": "e", "candidate": "c"},
    "election": {"election": "e"},
}
ALWAYS_STRICT = {
    "lease_grant": {"ttl_s": 5},
    "lease_keep": {"leases": []},
    "lease_revoke": {"lease": 1},
    "session_close": {"session": 1},
}
WITHOUT_ARGUMENTS = {"session_open"}
ENCODERS = {
    kinds.JSON: msgspec.json.encode,
    kinds.MSGPACK: msgspec.msgpack.encode,
    kinds.WAMP: lambda arguments: msgspec.json.encode({"kwargs": arguments}),
}
WHEN = {"when": [{"key": "a", "what": "create", "number": 7}]}
MISPLACED = {"compare": [{"key": "a", "what": "mod", "value": "7"}]}


class UnknownArgumentTests(SynchronousTestCase):
    def setUp(self):
        core = self.core = Core()
        self.cluster = FakeCluster(core.clock, write_timeout_s=1.0)
        self.keys = self.cluster.keys[2]
        application = Application(core.node, Handlers(), core.clock, Metrics())
        self.addCleanup(application.stop)
        application.add(KeyValueProcedures(self.keys), own=True)
        application.add(KeyGroupProcedures(self.keys, dict, Limits()), "$raft.group", own=True)
        core.hub.local_providers.update(application.providers())
        core.hub.system_procedure_guards["$raft"] = SystemProcedureGuard("$raft", local=True)
        self.client = FakeClient(core)
        self.client.peer.transport = "tcp"
        self.client.hello()

    def call(self, name, arguments, codec=kinds.JSON):
        seq = self.client.send(kinds.PULL, f"$raft.{name}", ENCODERS[codec](arguments), codec=codec)
        self.cluster.run(0.1)
        return self.client.reply_to(seq)

    def assert_refused(self, reply, words):
        self.assertEqual(reply.get(kinds.ERROR_CODE), errors.BadBody.code)
        self.assertIn(words, reply.body.decode())

    def test_every_procedure_is_listed(self):
        routes = routes_of(KeyValueProcedures(None), "", own=True)
        names = {route.names[0].removeprefix("$raft.") for route in routes}
        self.assertEqual(names, {*ARGUMENTS, *ALWAYS_STRICT, *WITHOUT_ARGUMENTS})

    def test_it_is_refused_in_each_procedure_and_encoding(self):
        for name, arguments in (ARGUMENTS | ALWAYS_STRICT).items():
            for codec in ENCODERS:
                for prefix in ("", "group."):
                    self.assert_refused(self.call(prefix + name, arguments | WHEN, codec), "when")
        self.assertIsNone(self.keys.state.keys.get("a"))

    def test_call_with_known_arguments_runs(self):
        for codec in ENCODERS:
            self.call("txn", ARGUMENTS["txn"], codec)
        self.assertEqual(self.keys.state.keys.get("a").version, len(ENCODERS))

    def test_operand_in_the_wrong_field_is_refused(self):
        for codec in ENCODERS:
            self.assert_refused(self.call("txn", ARGUMENTS["txn"] | MISPLACED, codec), "it takes number")
        self.assertIsNone(self.keys.state.keys.get("a"))

    def test_empty_operand_beside_the_right_one_is_accepted(self):
        self.call("txn", ARGUMENTS["txn"] | {"compare": [{"key": "a", "what": "mod", "number": 0, "value": ""}]})
        self.assertIsNotNone(self.keys.state.keys.get("a"))

    def test_long_name_is_shortened(self):
        reply = self.call("range", {"x" * 1000: 1})
        self.assert_refused(reply, "has no argument 'xxx")
        self.assertLess(len(reply.body), 300)

    def test_invalid_argument_is_refused(self):
        self.assert_refused(self.call("get", {"key": 1}), "Expected `str`")
