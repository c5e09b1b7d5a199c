"""Tests for ``$direct.path``, and for the operations ``direct.list`` and ``turn.list``."""

import msgspec
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.schema.catalog import OPERATIONS
from relay.errors import BadBody, NoReceiver
from relay.node.nat._direct_admin import DirectOperations
from relay.test.support.fixtures.calls import CallTestCase
from relay.test.support.fixtures.turn import TurnClient, TurnHarness
from relay.wire import kinds


def execute(test, name, *, signaling=None, turn=None, realm="default", **fields):
    clock = Clock()
    dispatcher = AdminDispatcher(clock)
    DirectOperations(dispatcher, clock, signaling, lambda: turn)
    operation = OPERATIONS[name]
    running = dispatcher.execute(operation, msgspec.convert(fields, operation.request), Caller(name="ops", realm=realm))
    return test.successResultOf(Deferred.fromCoroutine(running)).finalized()


class ConversationTests(CallTestCase):
    def listed(self, **fields):
        return execute(self, "direct.list", signaling=self.calls, **fields).conversations

    def report(self, client, call, path, reason=""):
        return client.send(kinds.PULL, "$direct.path", {"call": call, "path": path, "reason": reason})

    def test_path_is_unknown_until_a_client_reports_it(self):
        call = self.establish_call()
        (row,) = self.listed()
        self.assertEqual((row.call, row.users, row.path), (call, ("ann", "bob"), "unknown"))

    def test_report_of_one_client_is_enough(self):
        self.report(self.bob, self.establish_call(), "direct", "it worked")
        (row,) = self.listed()
        self.assertEqual((row.path, row.reason), ("direct", "it worked"))

    def test_conversation_is_relayed_if_either_client_says_so(self):
        call = self.establish_call()
        self.report(self.ann, call, "direct", "it worked")
        for path in ("turn", "node"):
            self.report(self.bob, call, path, "a firewall")
            (row,) = self.listed()
            self.assertEqual((row.path, row.reason), (path, "a firewall"))

    def test_only_frames_count_as_relayed(self):
        frames = f"{self.establish_call()} 1 0 hello".encode()
        self.ann.send(kinds.PULL, "$direct.signal", frames)
        self.ann.send(kinds.PULL, "$direct.send", frames)
        self.assertEqual(self.listed()[0].relayed_bytes, len(frames))

    def test_third_party_cannot_report(self):
        eve = self.core.connect("eve")
        self.assert_rejected(eve, self.report(eve, self.establish_call(), "direct"), NoReceiver)

    def test_invalid_reports_are_rejected(self):
        call = self.establish_call()
        for path, reason in (("pigeon", ""), ("node", "x" * 201), ("node", "\x1b[2J"), ("node", "a line\n")):
            self.assert_rejected(self.ann, self.report(self.ann, call, path, reason), BadBody)
        self.assertEqual(self.listed()[0].path, "unknown")

    def test_report_migrates_with_the_session(self):
        self.report(self.ann, self.establish_call(), "direct", "it worked")
        before = self.listed()
        session = self.ann.connection.session
        self.calls.import_session(session, self.calls.export_session(session))
        self.assertEqual(self.listed(), before)

    def test_ringing_call_is_not_listed(self):
        self.call(self.ann, user="bob")
        self.assertEqual(self.listed(), ())

    def test_other_realm_sees_nothing(self):
        self.establish_call()
        self.assertEqual(self.listed(realm="other"), ())
        self.assertEqual(len(self.listed(realm="")), 1)

    def test_search_finds_either_user(self):
        self.establish_call()
        self.assertEqual([len(self.listed(search=search)) for search in ("AN", "bob", "eve")], [1, 1, 0])

    def test_list_is_paged(self):
        calls = [self.establish_call(), self.establish_call()]
        first = execute(self, "direct.list", signaling=self.calls, limit=1)
        rows = first.conversations + self.listed(after=first.next)
        self.assertEqual([row.call for row in rows], calls)


class AllocationTests(SynchronousTestCase):
    def setUp(self):
        self.harness = TurnHarness()

    def page(self, **fields):
        return execute(self, "turn.list", turn=self.harness.server, **fields)

    def allocate(self, user, realm="default"):
        client = TurnClient(self.harness, user, realm)
        client.allocate()
        return client.allocation

    def test_node_without_turn_has_no_allocations(self):
        self.assertEqual(execute(self, "turn.list").allocations, ())

    def test_each_allocation_counts_its_own_traffic(self):
        ann = self.allocate("ann")
        bob = self.allocate("bob")
        bob.permissions[ann.relayed_address[0]] = (float("inf"), None)
        ann.send_to_peer([b"12345"], bob.relayed_address, is_external=False)
        traffic = {row.user: (row.bytes_in, row.bytes_out) for row in self.page().allocations}
        self.assertEqual(traffic, {"ann": (0, 5), "bob": (5, 0)})

    def test_caller_sees_only_its_realm(self):
        self.allocate("ann")
        self.allocate("bob", "shop")
        self.assertEqual([row.user for row in self.page(realm="shop").allocations], ["bob"])
        self.assertEqual(len(self.page(realm="").allocations), 2)

    def test_search_finds_the_owner(self):
        self.allocate("ann")
        self.allocate("bob")
        self.assertEqual([row.user for row in self.page(search="AN").allocations], ["ann"])

    def test_list_is_paged(self):
        self.allocate("ann")
        self.allocate("bob")
        first = self.page(limit=1)
        second = self.page(limit=1, after=first.next)
        self.assertEqual({row.user for row in first.allocations + second.allocations}, {"ann", "bob"})
        self.assertEqual(second.next, "")
