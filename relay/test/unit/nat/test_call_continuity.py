"""Tests that peer-to-peer calls migrate with their sessions, and can be rejoined from new ones."""

import msgspec

from relay.config.auth import Permit
from relay.config.direct import Direct
from relay.errors import Denied, Gone, LimitExceeded, NoReceiver, Unavailable
from relay.nat.signaling import END_RETRY_S, LOCATE_INTERVAL_S
from relay.protocols.websocket import PAGE_CLOSED
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.clusters.migration import MigratingClient
from relay.test.support.fixtures.calls import CallTestCase
from relay.wire import kinds
from relay.wire.internode import SESSION, Target


def pushes_of(client):
    return [(push.name, push.body) for push in client.receive(kinds.PUSH)]


class RejoinTests(CallTestCase):
    permits = {"eve": Permit(call=("**",))}

    def rejoin(self, client, user="bob", call="old"):
        return client.send(kinds.PULL, "$direct.rejoin", {"call": call, "key": "k", "user": user})

    def test_lost_session_is_not_reported_as_a_close(self):
        call = self.establish_call()
        self.ann.disconnect()
        self.core.pass_time(60)
        self.assertEqual(pushes_of(self.bob), [("$direct.end", f"{call} lost".encode())])

    def test_closing_the_page_closes_the_call(self):
        call = self.establish_call()
        self.ann.connection.receive(PAGE_CLOSED)
        self.assertEqual(pushes_of(self.bob), [("$direct.end", call.encode())])

    def test_call_is_restored_with_the_client_that_recognizes_it(self):
        phone = self.core.connect("bob")
        self.rejoin(self.ann)
        (request,) = phone.receive(kinds.PULL)
        phone.send(kinds.ERROR, seq=request.seq, error=NoReceiver.code)
        (request,) = self.bob.receive(kinds.PULL)
        self.bob.send(kinds.REPLY, seq=request.seq)

        self.ann.send(kinds.PULL, "$direct.send", b"old x")
        self.assertEqual(pushes_of(self.bob), [("$direct.frames", b"old x")])
        self.assertEqual(pushes_of(phone), [])

    def test_refused_rejoin_leaves_the_existing_call_alone(self):
        call = self.establish_call()
        joe = self.core.connect("joe")
        self.rejoin(joe, call=call)
        (request,) = self.bob.receive(kinds.PULL)
        self.assertEqual(msgspec.json.decode(request.body)["user"], "joe")
        self.bob.send(kinds.ERROR, seq=request.seq, error=NoReceiver.code)

        body = f"{call} x".encode()
        self.assert_rejected(joe, joe.send(kinds.PULL, "$direct.send", body), NoReceiver)
        self.bob.send(kinds.PULL, "$direct.send", body)
        self.assertEqual(pushes_of(self.ann), [("$direct.frames", body)])

    def test_closed_call_is_reported_although_another_client_is_silent(self):
        self.core.connect("bob")
        seq = self.rejoin(self.ann)
        (request,) = self.bob.receive(kinds.PULL)
        self.bob.send(kinds.ERROR, seq=request.seq, error=Gone.code)
        self.core.pass_time(6)
        self.assert_rejected(self.ann, seq, Gone)
        self.assertEqual(len(self.calls), 0)

    def test_sender_needs_permission(self):
        eve = self.core.connect("eve")
        self.assert_rejected(eve, self.rejoin(eve), Denied)

    def test_receiver_needs_permission(self):
        self.core.connect("eve")
        self.assert_rejected(self.ann, self.rejoin(self.ann, user="eve"), Denied)

    def test_pending_rejoins_count_against_the_limit(self):
        self.rejoin(self.ann, call="first")
        self.rejoin(self.ann, call="second")
        self.assert_rejected(self.ann, self.rejoin(self.ann, call="third"), LimitExceeded)


class MigrationTests(CallTestCase):
    """Ann starts on node 1, and is in the call ``c1`` with Bob on node 2."""

    def setUp(self):
        self.cluster = MessageCluster(3)
        self.services = {node: self.install(core) for node, core in self.cluster.cores.items()}
        self.ann = MigratingClient(self.cluster, 1, "ann")
        self.bob = self.cluster.connect(2, "bob")
        self.call(self.ann.client, user="bob", ways=["rejoin"])
        self.cluster.settle()
        invitation, _ = self.receive_invitation(self.bob)
        self.bob.send(kinds.REPLY, body={"ways": ["rejoin"]}, seq=invitation.seq)
        self.cluster.settle()

    def call_counts(self):
        return [len(service) for service in self.services.values()]

    def make_routing_stale(self):
        """Make Bob's node send Ann's messages to node 1, and return the patch."""
        service = self.services[2]
        node_masks = service._find_nodes("default", Target(SESSION, self.ann.welcome.session))
        return self.patch(service, "_find_nodes", lambda realm, target: node_masks)

    def test_call_migrates_without_the_clients_help(self):
        self.ann.migrate_to(3)
        self.ann.client.send(kinds.PULL, "$direct.send", b"c1 to bob")
        self.bob.send(kinds.PULL, "$direct.send", b"c1 to ann")
        self.cluster.settle(2 * LOCATE_INTERVAL_S)
        self.assertEqual(pushes_of(self.bob), [("$direct.frames", b"c1 to bob")])
        self.assertEqual(self.ann.bodies(), [b"c1 to ann"])
        self.assertEqual(self.call_counts(), [0, 1, 1])

    def test_frame_that_reaches_the_old_node_can_be_repeated(self):
        self.make_routing_stale()
        self.ann.migrate_to(3)
        seq = self.bob.send(kinds.PULL, "$direct.send", b"c1 x")
        self.cluster.settle()
        self.assert_rejected(self.bob, seq, Unavailable)
        self.assertEqual(self.call_counts(), [0, 1, 1])

    def test_end_that_reaches_the_old_node_is_repeated(self):
        stale_routing = self.make_routing_stale()
        self.ann.migrate_to(3)
        self.bob.send(kinds.PULL, "$direct.end", "c1")
        stale_routing.restore()
        self.cluster.settle(2 * END_RETRY_S)
        self.assertEqual(self.ann.bodies(), [b"c1"])

    def test_full_node_reports_the_call_as_lost(self):
        self.services[3].config = Direct(calls_max=0)
        self.ann.migrate_to(3)
        self.cluster.settle()
        self.assertEqual(self.ann.bodies(), [b"c1 lost"])
        self.assertEqual(pushes_of(self.bob), [("$direct.end", b"c1 lost")])

    def test_idle_call_is_lost_with_the_other_node(self):
        self.ann.migrate_to(3)
        self.cluster.settle(2 * LOCATE_INTERVAL_S)
        self.cluster.partition(3)
        self.cluster.settle(20)
        self.assertEqual(pushes_of(self.bob), [("$direct.end", b"c1 lost")])
