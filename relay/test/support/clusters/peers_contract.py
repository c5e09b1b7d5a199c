"""The tests that every implementation of ``relay.core.internode.peers.Peers`` must pass."""

from twisted.internet.defer import Deferred

from relay.admin.dispatcher import Caller
from relay.admin.monitoring.message_trace import MessageTracer, TraceSubscriber
from relay.admin.schema.traces import Follow
from relay.config.api import Api
from relay.core.internode.peers import Hosts
from relay.core.observers import ObservedRemoteNodes
from relay.errors import NoReceiver
from relay.test.support.fixtures.core import FakeClient
from relay.test.support.fixtures.wamp import AUTHENTICATE, HELLO, REGISTER, WampClient, WampNode
from relay.test.support.samples.wamp_codes import INVOCATION, YIELD
from relay.test.support.samples.wamp_options import PARTS
from relay.wire import kinds
from relay.wire.internode import ALL, CHOSEN, MEMBERS, SESSION, USER, DeliveryTally, PresenceQuery, Target
from relay.wire.message import Message

REALM = "default"
BOB = Target(USER, "bob")
NOBODY = Target(USER, "nobody")
NOTE = Message(kinds.PUSH, "note", b"hello")
EVENT = Message(kinds.EVENT, "room", b"hello")


class PeersContract:
    """``peers`` belongs to node 1 of 3. Bob is on node 2, and in the channel "room".

    A subclass implements ``create_cluster``, and ``settle``, which finishes all traffic without advancing the clock.
    """

    async def setUp(self):
        self.cluster = await self.create_cluster()
        self.core = self.cluster.cores[1]
        self.peers = self.peers_of(1)
        self.bits = {peer.node: peer.bit for peer in self.peers.describe_peers()}
        self.bob = await self.connect(2, "bob")
        await self.request(self.bob, kinds.SUBSCRIBE, "room")

    def peers_of(self, node):
        return self.cluster.messages[node].remote_nodes

    async def connect(self, node, user):
        client = FakeClient(self.cluster.cores[node])
        await self.request(client, kinds.HELLO, "", {"user": user}, seq=0)
        return client

    async def request(self, client, *arguments, **fields):
        client.send(*arguments, **fields)
        await self.settle()
        return client.receive()

    async def result_of(self, deferred):
        await self.settle()
        return self.successResultOf(deferred)

    async def locate(self, target):
        return await self.result_of(self.peers.locate(REALM, target))

    def only_on(self, node):
        return Hosts(known=self.bits[node], possible=self.bits[node])

    # --- the peers themselves ---------------------------------------------------------------------------------------

    async def test_isolated_process_finds_and_sends_nothing(self):
        self.assertTrue(self.peers.has_peers)
        self.cluster.partition(1)
        self.assertFalse(self.peers.has_peers)
        self.assertFalse(self.peers.send_message(REALM, BOB, NOTE, None, self.fail, self.fail))
        self.assertIsNone(self.peers.choose_host(REALM, BOB))
        self.assertEqual(await self.locate(BOB), Hosts(known=0, possible=0))

    # --- finding and being found ------------------------------------------------------------------------------------

    async def test_locate_user(self):
        self.assertEqual(await self.locate(BOB), self.only_on(2))

    async def test_locate_absent_user(self):
        self.assertEqual(await self.locate(NOBODY), Hosts(known=0, possible=0))

    async def test_locate_subscribers(self):
        self.assertEqual(await self.locate(Target(CHOSEN, "room")), self.only_on(2))

    async def test_locate_migrated_session(self):
        session = Target(SESSION, self.bob.connection.session.id)
        self.assertEqual(await self.locate(session), self.only_on(2))
        self.peers_of(3).set_session_hosted(session.name, True)
        await self.settle()
        self.assertEqual(await self.locate(session), self.only_on(3))

    async def test_announced_session_is_known_without_waiting(self):
        session = Target(SESSION, self.bob.connection.session.id)
        self.peers_of(3).set_session_hosted(session.name, True)
        self.peers_of(3).announce_session(session.name, is_announced=True)
        await self.settle()
        self.assertEqual(self.peers.find_known(REALM, session), self.bits[3])

    def test_known_hosts_are_complete_only_if_all_names_are_known(self):
        self.assertEqual(self.peers.find_known(REALM, BOB), self.bits[2] if self.peers.knows_all_names else 0)

    def test_host_is_never_ruled_out(self):
        self.assertTrue(self.peers.find_possible(REALM, BOB) & self.bits[2])

    async def test_hosts_are_known_during_a_login(self):
        hosts = Deferred()
        self.peers.announce_login(REALM, "bob", "", False, lambda _: hosts.callback(self.peers.find_known(REALM, BOB)))
        self.assertEqual(await self.result_of(hosts), self.bits[2])

    async def test_unfinished_login_is_never_ruled_out(self):
        self.cluster.messages[3].announcer.hold_user(REALM, "cat")
        await self.settle()
        self.assertTrue(self.peers.may_be_logging_in(REALM, "cat"))

    async def test_findable_channel_is_found(self):
        located = Deferred()
        self.bob.send(kinds.SUBSCRIBE, "news")
        self.peers_of(2).when_findable(lambda: self.peers.locate(REALM, Target(CHOSEN, "news")).chainDeferred(located))
        self.assertEqual(await self.result_of(located), self.only_on(2))

    async def test_announced_provider_is_found(self):
        providers = Deferred()
        self.bob.send(kinds.REGISTER, "work")
        self.peers_of(2).when_announced(lambda: providers.callback(self.peers.provider_policy(REALM, "work")))
        self.assertEqual(await self.result_of(providers), "single")

    # --- messages and calls -----------------------------------------------------------------------------------------

    async def test_message_reports_its_peers_and_then_its_sessions(self):
        await self.connect(2, "bob")
        await self.connect(3, "bob")
        reports = []
        self.assertIs(self.peers.send_message(REALM, BOB, NOTE, None, reports.append, reports.append), True)
        await self.settle()
        self.assertEqual(reports, [2, DeliveryTally(addressed=3, reached=3)])

    async def test_result_says_whether_the_callbacks_will_run(self):
        reports = []
        will_report = self.peers.send_message(REALM, NOBODY, NOTE, None, reports.append, reports.append)
        await self.settle()
        self.assertEqual(reports, [0, DeliveryTally()] if will_report else [])

    async def test_lost_peer_is_reported_as_unsure(self):
        counted = Deferred()
        self.cluster.transports[1].held.add(2)
        self.peers.send_message(REALM, BOB, NOTE, None, counted.callback)
        await self.settle()
        self.cluster.partition(2)
        self.assertEqual(await self.result_of(counted), DeliveryTally(unsure=1))

    async def test_messages_to_different_targets_stay_in_order(self):
        self.peers.send_event(REALM, EVENT, None, None)
        self.peers.send_message(REALM, Target(ALL), Message(kinds.PUSH, "all"), None, None)
        self.peers.send_message(REALM, BOB, NOTE, None, None)
        await self.settle()
        self.assertEqual([message.name for message in self.bob.receive()], ["room", "all", "note"])

    async def test_when_routed_waits_for_earlier_messages(self):
        reports = []
        self.peers.send_event(REALM, EVENT, None, None, reports.append)
        self.peers.when_routed(lambda: reports.append("routed"))
        await self.settle()
        self.assertEqual(reports, [1, "routed"])

    async def test_call_reaches_the_chosen_host(self):
        replied = Deferred()
        host = self.peers.choose_host(REALM, BOB)
        target = Target(USER, "bob", deadline_ms=1000)
        self.peers.send_call(host, REALM, target, Message(kinds.PULL, "name"), None, replied.callback)
        await self.settle()
        [call] = self.bob.receive(kinds.PULL)
        self.bob.send(kinds.REPLY, body=b"Bob", seq=call.seq)
        reply = await self.result_of(replied)
        self.assertEqual(reply.body, b"Bob")

    # --- calls to a user with several sessions ----------------------------------------------------------------------

    async def sessions_of_eve(self, *nodes):
        """Return a resumable client of Eve for each of ``nodes``, whose device is named after its node."""
        clients = [FakeClient(self.cluster.cores[node]) for node in nodes]
        for node, client in zip(nodes, clients, strict=True):
            hello = {"user": "eve", "device": str(node), "features": ["resume"]}
            await self.request(client, kinds.HELLO, "", hello, seq=0)
        return clients

    async def call_eve(self, *disconnected, **fields):
        """Disconnect clients, call Eve from node 1, and return how many calls each of their sessions then has."""
        sessions = [client.connection.session for client in disconnected]
        for client in disconnected:
            client.disconnect()
        ann = await self.connect(1, "ann")
        self.assertEqual(await self.request(ann, kinds.PULL, "name", user="eve", **fields), [])
        return [len(session.incoming_calls) for session in sessions]

    async def assert_connected_session_is_called(self, disconnected_on, connected_on):
        disconnected, connected = await self.sessions_of_eve(disconnected_on, connected_on)
        self.assertEqual(await self.call_eve(disconnected), [0])
        self.assertEqual(len(connected.receive(kinds.PULL)), 1)

    async def test_call_passes_over_a_disconnected_session_in_the_callers_process(self):
        await self.assert_connected_session_is_called(disconnected_on=1, connected_on=3)

    async def test_call_passes_over_a_disconnected_session_on_the_first_peer(self):
        await self.assert_connected_session_is_called(disconnected_on=2, connected_on=3)

    async def test_call_passes_over_a_disconnected_session_on_the_last_peer(self):
        await self.assert_connected_session_is_called(disconnected_on=3, connected_on=2)

    async def test_call_waits_for_the_only_session_in_the_callers_process(self):
        self.assertEqual(await self.call_eve(*await self.sessions_of_eve(1)), [1])

    async def test_call_waits_for_the_only_session_on_a_peer(self):
        self.assertEqual(await self.call_eve(*await self.sessions_of_eve(2)), [1])

    async def test_call_waits_in_the_callers_process_if_no_session_is_connected(self):
        self.assertEqual(await self.call_eve(*await self.sessions_of_eve(1, 2, 3)), [1, 0, 0])

    async def test_call_waits_on_one_peer_if_no_session_is_connected(self):
        self.assertEqual(sum(await self.call_eve(*await self.sessions_of_eve(2, 3))), 1)

    async def test_call_waits_for_the_device_that_it_names(self):
        named, _ = await self.sessions_of_eve(2, 3)
        self.assertEqual(await self.call_eve(named, device="2"), [1])

    async def test_call_fails_if_no_peer_has_the_device(self):
        await self.sessions_of_eve(2, 3)
        ann = await self.connect(1, "ann")
        [answer] = await self.request(ann, kinds.PULL, "name", user="eve", device="other")
        self.assertEqual(answer.get(kinds.ERROR_CODE), NoReceiver.code)

    # --- streamed calls to a user -----------------------------------------------------------------------------------

    async def callee_of_eve(self, node):
        """Return a client of Eve that takes streamed calls, as only WAMP clients do."""
        callee = WampClient(WampNode(self.cluster.cores[node]))
        callee.send(HELLO, "default", {"roles": PARTS, "authid": "eve", "authmethods": ["ticket"]})
        callee.send(AUTHENTICATE, "password", {})
        await self.settle()
        callee.send(REGISTER, 1, {"invoke": "first"}, "upload")
        await self.settle()
        callee.receive()
        return callee

    async def stream_to_eve(self, *disconnected):
        """Disconnect clients, and send all parts of a call from node 1 before any other node hears of it."""
        for client in disconnected:
            client.disconnect()
        ann = await self.connect(1, "ann")
        seq = ann.send(kinds.PULL, "upload", [1], flags=kinds.MORE, user="eve")
        ann.send(kinds.PULL, "upload", [2], flags=kinds.MORE, seq=seq)
        ann.send(kinds.PULL, "upload", [3], seq=seq)
        await self.settle()
        return ann

    async def assert_connected_session_gets_the_parts(self, disconnected_on, connected_on):
        callee = await self.callee_of_eve(connected_on)
        ann = await self.stream_to_eve(*await self.sessions_of_eve(*disconnected_on))
        self.assertEqual(ann.receive(), [])
        invocations = callee.receive()
        self.assertEqual([(part[0], part[4]) for part in invocations], [(INVOCATION, [[n]]) for n in (1, 2, 3)])
        self.assertEqual(ann.connection.session.pending_call_bytes, len(b"[1]"))

        callee.send(YIELD, invocations[0][1], {}, ["stored"])
        await self.settle()
        self.assertEqual([answer.kind for answer in ann.receive()], [kinds.REPLY])

    async def test_streamed_call_passes_over_a_disconnected_session_in_the_callers_process(self):
        await self.assert_connected_session_gets_the_parts(disconnected_on=[1], connected_on=3)

    async def test_streamed_call_passes_over_a_disconnected_session_on_the_first_peer(self):
        await self.assert_connected_session_gets_the_parts(disconnected_on=[2], connected_on=3)

    async def test_streamed_call_passes_over_disconnected_sessions_in_the_first_and_last_process(self):
        await self.assert_connected_session_gets_the_parts(disconnected_on=[1, 3], connected_on=2)

    async def test_streamed_call_fails_if_no_session_is_connected(self):
        ann = await self.stream_to_eve(*await self.sessions_of_eve(1, 2, 3))
        self.assertEqual([answer.get(kinds.ERROR_CODE) for answer in ann.receive()], [NoReceiver.code])
        self.assertEqual(ann.connection.session.pending_call_bytes, 0)

    # --- messages without counts ------------------------------------------------------------------------------------

    async def send_without_count(self, kind, name, **fields):
        """Send a request from node 1 while node 2 is stalled, and return the answer."""
        ann = await self.connect(1, "ann")
        self.cluster.transports[1].held.add(2)
        [answer] = await self.request(ann, kind, name, flags=kinds.NO_COUNT, **fields)
        return answer

    async def test_uncounted_publication_does_not_wait_for_its_peer(self):
        reply = await self.send_without_count(kinds.PUBLISH, "room")
        self.assertEqual(reply.fields, {kinds.REACHED: 0, kinds.UNSURE: 1})

    async def test_uncounted_push_does_not_wait_for_its_peer(self):
        reply = await self.send_without_count(kinds.PUSH, "note", user="bob")
        self.assertEqual(reply.fields, {kinds.ADDRESSED: 0, kinds.REACHED: 0, kinds.UNSURE: 1})

    async def test_uncounted_push_to_an_absent_user_is_rejected(self):
        error = await self.send_without_count(kinds.PUSH, "note", user="nobody")
        self.assertEqual(error.get(kinds.ERROR_NAME), "no_receiver")

    async def test_counted_and_uncounted_messages_stay_in_order(self):
        ann = await self.connect(1, "ann")
        bodies = [b"%d" % number for number in range(6)]
        for number, body in enumerate(bodies):
            ann.send(kinds.PUBLISH, "room", body, flags=kinds.NO_COUNT if number % 2 else 0)
        await self.settle()
        self.assertEqual([event.body for event in self.bob.receive()], bodies)

    async def test_observed_message_needs_no_counts_either(self):
        tallies = []
        observed = ObservedRemoteNodes(self.peers, lambda message, count: None)
        observed.send_message(REALM, BOB, NOTE, None, tallies.append, count=False)
        observed.send_event(REALM, EVENT, None, tallies.append, count=False)
        await self.settle()
        self.assertEqual(tallies, [DeliveryTally(unsure=1)] * 2)

    async def test_awaited_push_without_count_returns_only_the_local_sessions(self):
        await self.connect(1, "bob")
        pushing = self.core.node.push_user_and_count(
            REALM, "bob", "", Message(kinds.PUSH, "note", flags=kinds.NO_COUNT)
        )
        self.assertEqual(await self.result_of(Deferred.fromCoroutine(pushing)), (1, 1))

    # --- presence ---------------------------------------------------------------------------------------------------

    async def count_presence_answers(self, channel):
        answered = Deferred()
        query = PresenceQuery(MEMBERS, REALM, channel)
        self.peers.query_presence(query, lambda answers, unanswered: answered.callback(len(answers())))
        return await self.result_of(answered)

    async def test_presence_query_is_answered_by_the_peers_with_members(self):
        self.assertEqual(await self.count_presence_answers("room"), 1)

    async def test_presence_query_finishes_without_members(self):
        self.assertEqual(await self.count_presence_answers("empty"), 0)

    async def occupy(self, channel):
        """Occupy a channel on node 1, and return what a watcher there has received by ``after_occupancy``."""
        watcher = await self.connect(1, "ann")
        await self.request(watcher, kinds.SUBSCRIBE, "*", {"presence": True})
        received = Deferred()
        self.peers.set_occupied(REALM, channel, True)
        self.peers.after_occupancy(REALM, channel, lambda: received.callback(watcher.receive()))
        self.assertEqual(self.peers.is_occupancy_pending(REALM, channel), not received.called)
        return [message.kind for message in await self.result_of(received)]

    async def test_first_member_is_reported(self):
        self.assertEqual(await self.occupy("empty"), [kinds.OCCUPIED])

    async def test_first_local_member_is_not_reported_if_a_peer_has_one(self):
        self.assertEqual(await self.occupy("room"), [])

    # --- what the core derives from these answers -------------------------------------------------------------------

    async def push_and_count(self, user, device=""):
        counting = self.core.node.push_user_and_count(REALM, user, device, NOTE)
        return await self.result_of(Deferred.fromCoroutine(counting))

    async def test_push_user_counts_nothing_for_an_absent_user(self):
        self.assertEqual(self.core.node.push_user(REALM, "nobody", "", NOTE), (0, 0))
        self.assertEqual(await self.push_and_count("nobody"), (0, 0))

    async def test_awaited_push_counts_the_sessions_on_all_nodes(self):
        await self.connect(1, "bob")
        await self.connect(2, "bob")
        self.assertEqual(await self.push_and_count("bob"), (3, 3))

    async def test_awaited_push_counts_nothing_for_an_absent_device(self):
        self.assertEqual(await self.push_and_count("bob", "watch"), (0, 0))

    async def test_unacknowledged_push_to_an_absent_user_is_rejected(self):
        answers = await self.request(self.bob, kinds.PUSH, "note", user="nobody", seq=0)
        self.assertEqual([answer.kind for answer in answers], [kinds.ERROR])

    async def test_observers_are_told_the_real_number_of_peers(self):
        await self.connect(3, "bob")
        counts = []
        observed = ObservedRemoteNodes(self.peers, lambda message, count: counts.append(count))
        observed.send_message(REALM, NOBODY, NOTE, None, None)
        observed.send_message(REALM, BOB, NOTE, None, None)
        await self.settle()
        self.assertEqual([count for count in counts if count], [2])

    async def test_trace_of_an_unacknowledged_publication_includes_its_peers(self):
        ann = await self.connect(1, "ann")
        subscriber = TraceSubscriber(Follow(channel="room"), Caller(name="test", realm=REALM), self.core.hub)
        MessageTracer(self.core.hub, Api(), self.core.clock.seconds).add_subscriber(subscriber)
        reported = subscriber.wait_for_traces().addCallback(lambda _: subscriber.traces[0].forwarded_count)
        ann.send(kinds.PUBLISH, "room", seq=0)
        self.assertEqual(await self.result_of(reported), 1)
