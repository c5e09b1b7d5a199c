"""Tests for cluster-wide admin requests: totals, lists, pagination and reporting nodes that do not respond."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from functools import partial
from typing import Any, Literal
from unittest.mock import Mock

import msgspec
from hypothesis import given
from hypothesis import strategies as st
from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.admin.dispatcher import Caller
from relay.admin.fanout.coordinator import FanoutCoordinator
from relay.admin.fanout.merge import merge_replies
from relay.admin.fanout.merge_pages import Answers, merge_node_pages
from relay.admin.fanout.remote_requests import RemoteRequestHandler
from relay.admin.pagination import keys_to_scan, select_page
from relay.admin.schema.base import FromNodes
from relay.admin.schema.catalog import OPERATIONS
from relay.admin.schema.channels import LIST_CHANNELS, ChannelPage, ChannelShown, ListChannels
from relay.admin.schema.cluster import TRANSFER, ClusterShown, HandedOver
from relay.admin.schema.node import FiguresShown
from relay.admin.schema.status import ClusterStatus, NodeHealth, View
from relay.admin.schema.traces import ReplyShown, TraceShown
from relay.admin.schema.users import UserSeen
from relay.config.auth import Permit
from relay.core.permissions import permissions_for
from relay.test.support.clusters.admin_requests import ClusterDispatchers
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fixtures.core import FakeClient
from relay.wire import kinds
from relay.wire.handshake import SubscribeOptions


class TableTests(SynchronousTestCase):
    def test_cluster_replies_can_name_missing_nodes(self):
        for name, operation in OPERATIONS.items():
            with self.subTest(name):
                is_cluster_wide = issubclass(operation.reply, FromNodes)
                self.assertFalse(is_cluster_wide and operation.nodes == "here")
                if operation.nodes in ("one", "process"):
                    self.assertIn("node", operation.request.__struct_fields__)
                if operation.pages is not None:
                    shape: Any = msgspec.inspect.type_info(operation.reply)
                    rows = {field.name: field.type.type for field in shape.fields}[operation.pages.rows_field]
                    columns = rows.item_type.cls.__struct_fields__
                    self.assertLessEqual(set(operation.pages.rank_columns.values()), set(columns))

    def test_replies_are_merged_across_nodes(self):
        """Counts are summed, maximums are kept, time series align at their ends, and rows with one key are combined."""
        rows = ChannelShown(channel="a", members=2, nodes=("1",)), ChannelShown(channel="b", members=1)
        one = ChannelPage(channels=rows)
        two = ChannelPage(channels=(ChannelShown(channel="a", members=3, nodes=("2",)),))
        summary = [(row.channel, row.members, row.nodes) for row in merge_replies([one, two]).channels]
        self.assertEqual(summary, [("a", 5, ("1", "2")), ("b", 1, ())])

        columns = ("sent", "errors", "refused", "sessions", "connections", "waiting_bytes")
        empty: dict[str, Any] = dict.fromkeys(columns, ())
        old = FiguresShown(step_s=1, end_at_ms=5, received=(1, 2, 3), lag_ms=(9, 1, 1), **empty)
        new = FiguresShown(step_s=1, end_at_ms=7, received=(10, 20), lag_ms=(2, 2), **empty)
        combined = merge_replies([new, old])
        self.assertEqual((combined.received, combined.lag_ms, combined.end_at_ms), ((1, 12, 23), (9, 2, 2), 7))

        here = UserSeen(online=True, sessions=1, last_seen_at_ms=0, memberships=(), inbox=0, inbox_dead=0)
        away = UserSeen(online=False, sessions=0, last_seen_at_ms=5, memberships=(), inbox=2, inbox_dead=0)
        user = merge_replies([away, here]).finalized()
        self.assertEqual((user.online, user.last_seen_at_ms, user.inbox), (True, 0, 2))


class ClusterCase(SynchronousTestCase):
    nodes = 3

    def setUp(self) -> None:
        self.cluster = MessageCluster(self.nodes)
        self.desks = ClusterDispatchers(self.cluster)

    def guest(self, node: int, user: str, *channels: str) -> FakeClient:
        self.cluster.settle(0.05)
        guest = self.cluster.connect(node, user)
        for channel in channels:
            guest.send(kinds.SUBSCRIBE, channel)
        self.cluster.settle()
        guest.inbox.clear()
        return guest

    def session_id(self, guest: FakeClient) -> str:
        return str(guest.connection.session.id)


class NodeNameTests(ClusterCase):
    def setUp(self):
        super().setUp()
        names = {"1": "web", "2": "web", "3": "jobs"}
        views = [View(node=node, sees=ClusterShown(by="redis"), health=NodeHealth(name=names[node])) for node in names]
        status = ClusterStatus(views=tuple(views))
        hub = self.cluster.cores[1].hub
        fanout = FanoutCoordinator(hub, self.desks.config, tuple, cluster_status=lambda: succeed(status))
        self.desks.by_node[1].set_remote_dispatcher(fanout)

    def test_name_selects_a_node(self):
        self.guest(2, "ann")
        self.guest(3, "bob")
        self.assertEqual([row.user for row in self.desks.ask(1, "session.list", node="jobs").sessions], ["bob"])

    def test_shared_name_is_refused(self):
        with self.assertRaisesRegex(errors.BadBody, "use one of the numbers 1, 2"):
            self.desks.ask(1, "session.list", node="web")

    def test_unknown_name_is_refused(self):
        with self.assertRaisesRegex(errors.NotFound, "there is no node mail"):
            self.desks.ask(1, "session.list", node="mail")


class WorkerTests(ClusterCase):
    def test_secondary_worker_passes_a_transfer_to_the_primary_worker(self):
        """The ``node`` of a transfer is the new leader, and not where the request should run."""
        primary, secondary = self.desks.by_node[1], self.desks.by_node[2]
        primary.register(TRANSFER, lambda request, caller: HandedOver(leader=str(request.node)))
        self.cluster.cores[1].add_collaborators(remote_admin=RemoteRequestHandler(primary, workers=True))
        secondary.register(TRANSFER, lambda request, caller: self.fail("the secondary worker ran the transfer"))
        secondary.set_remote_dispatcher(FanoutCoordinator(self.cluster.cores[2].hub, self.desks.config, tuple, first=1))

        self.assertEqual(self.desks.ask(2, "cluster.transfer", node=3).leader, "3")


class ListTests(ClusterCase):
    def test_session_list_pages_across_nodes(self):
        for number in range(10):
            self.guest(number % 3 + 1, f"u{number}")
            self.cluster.settle(1)

        after = ""
        users = []
        for node in (1, 2, 3, 1, 2):
            page = self.desks.ask(node, "session.list", limit=3, after=after)
            self.assertEqual((page.answered, page.missing), (3, ()))
            users += [(row.user, row.node) for row in page.sessions]
            after = page.next
            if not after:
                break
        self.assertEqual(users, [(f"u{number}", str(number % 3 + 1)) for number in reversed(range(10))])

        only = self.desks.ask(1, "session.list", node="2").sessions
        self.assertEqual([row.user for row in only], ["u7", "u4", "u1"])
        self.assertEqual([row.user for row in self.desks.ask(3, "session.list", user="u1").sessions], ["u1"])

    def test_rows_are_summed_across_nodes(self):
        self.guest(1, "ann", "a", "c")
        ann = self.guest(2, "ann", "b", "c")
        self.guest(3, "bob", "c")
        ann.send(kinds.REGISTER, "price", {"policy": "round_robin"})
        self.cluster.settle()

        page = self.desks.ask(3, "channel.list", limit=2)
        rows = [*page.channels, *self.desks.ask(1, "channel.list", after=page.next).channels]
        summary = [(row.channel, row.members, row.nodes) for row in rows]
        self.assertEqual(summary, [("a", 1, ("1",)), ("b", 1, ("2",)), ("c", 3, ("1", "2", "3"))])

        summary = [(row.user, row.sessions, row.nodes) for row in self.desks.ask(3, "user.list").users]
        self.assertEqual(summary, [("ann", 2, ("1", "2")), ("bob", 1, ("3",))])

        (procedure,) = self.desks.ask(1, "procedure.list").procedures
        self.assertEqual((procedure.providers, procedure.nodes), ((self.session_id(ann),), ("2",)))
        (provider,) = self.desks.ask(3, "procedure.show", procedure="price").providers
        self.assertEqual((provider.user, provider.node), ("ann", "2"))
        self.assertEqual(self.desks.ask(1, "channel.show", channel="c").members, 3)
        self.assertEqual(self.desks.ask(3, "user.show", user="ann").sessions, 2)

    def test_other_nodes_apply_callers_permissions(self):
        self.guest(1, "ann", "a.1", "b.1")
        self.guest(2, "ann", "a.2", "b.2")
        permissions = permissions_for(Permit(subscribe=("{user}.*",)), "a")
        page = self.desks.ask(1, "channel.list", Caller(name="a key", realm="default", name_permissions=permissions))
        self.assertEqual([row.channel for row in page.channels], ["a.1", "a.2"])
        self.assertEqual(self.desks.ask(1, "channel.list", Caller(name="a key", realm="other")).channels, ())

    def test_nodes_send_only_what_page_needs(self):
        names = [f"room.{number:05}" for number in range(10_000)]
        for node, core in self.cluster.cores.items():
            guest = self.guest(node, "ann")
            for name in names[node::2]:
                core.router.channels.join(guest.connection.session, name, SubscribeOptions())
        self.cluster.settle(1)

        sent: list[int] = []
        transport = self.cluster.transports[2]
        send = transport.send

        def send_and_count(node: int, lane: int, frame: bytes) -> bool:
            sent.append(len(frame))
            return send(node, lane, frame)

        self.patch(transport, "send", send_and_count)
        for order in ("name", "members"):
            sent.clear()
            page = self.desks.ask(1, "channel.list", limit=50, order=order)
            self.assertEqual(len(page.channels), 50)
            self.assertLess(sum(sent), 50 * 200)


class PageTests(SynchronousTestCase):
    @given(
        st.lists(st.tuples(*[st.integers(0, 4)] * 3), max_size=30),
        st.integers(1, 5),
        st.sampled_from(("name", "members")),
    )
    def test_pages(self, counts: list[tuple[int, ...]], limit: int, order: Literal["name", "members"]) -> None:
        """Every channel appears on exactly one page, with its total, in either sort order."""
        pages_of = LIST_CHANNELS.pages
        assert pages_of is not None
        nodes = [
            {f"c{number}": per_node[node] for number, per_node in enumerate(counts) if per_node[node]}
            for node in range(3)
        ]

        async def answer(node: int, request: ListChannels, only: tuple[str, ...] = ()) -> ChannelPage:
            members = nodes[node]
            rank = members.__getitem__ if request.order == "members" else None
            names, next_ = await select_page(
                Clock(), keys_to_scan(members, "", only), bool, request.after, request.limit, rank
            )
            rows = tuple(ChannelShown(channel=name, members=members[name]) for name in names)
            return ChannelPage(channels=rows, next=next_)

        async def ask(requests: Mapping[int, tuple[ListChannels, tuple[str, ...]]]) -> Answers:
            return {node: await answer(node, *arguments) for node, arguments in requests.items()}

        async def pages() -> AsyncIterator[ChannelPage]:
            after = "start"
            while after:
                request = ListChannels(limit=limit, order=order, after="" if after == "start" else after)
                answers = await ask(dict.fromkeys(range(3), (request, ())))
                combined = await merge_node_pages(pages_of, request, answers, ask, partial(succeed, None))
                after = combined.next
                yield combined

        async def check() -> None:
            combined: list[ChannelShown] = []
            async for result in pages():
                rows = list(result.channels)
                key = (lambda row: row.channel) if order == "name" else (lambda row: -row.members)
                self.assertEqual(rows, sorted(rows, key=key))
                self.assertLessEqual(len(rows), limit)
                combined += rows
            sums = {f"c{number}": sum(per_node) for number, per_node in enumerate(counts) if any(per_node)}
            self.assertEqual(sorted((row.channel, row.members) for row in combined), sorted(sums.items()))

        self.successResultOf(Deferred.fromCoroutine(check()))


class OneTests(ClusterCase):
    def test_session_is_managed_through_other_node(self):
        bob = self.guest(2, "bob", "news")
        session_id = self.session_id(bob)
        for node in (1, 2, 3):
            details = self.desks.ask(node, "session.show", session=session_id)
            self.assertEqual((details.session.user, details.session.node, details.channels), ("bob", "2", ("news",)))

        self.assertEqual(self.desks.ask(3, "push", name="hi", session=session_id, text="you").reached, 1)
        self.assertEqual([push.body for push in bob.receive(kinds.PUSH)], [b"you"])
        self.assertEqual(self.desks.ask(3, "session.refresh", session=session_id, within_s=5).sessions, 1)
        self.assertEqual(len(bob.receive(kinds.REFRESH)), 1)

        for caller in (Caller(name="test", realm="other"), Caller(name="test")):  # the second one belongs to no realm
            count = self.desks.ask(1, "session.end", caller, session=session_id).sessions
            self.assertEqual(count, 0 if caller.realm else 1)
        self.assertEqual(bob.goodbye().reason, kinds.KICKED)
        with self.assertRaisesRegex(errors.NotFound, "has ended"):
            self.desks.ask(1, "session.show", session=session_id)

    def test_revocation_reaches_all_nodes(self):
        guests = [self.guest(node, "eve") for node in (1, 2, 3)]
        self.assertEqual(self.desks.ask(2, "token.revoke", user="eve").sessions, 3)
        self.assertEqual([client.goodbye().reason for client in guests], [kinds.REVOKED] * 3)

    def test_invalid_request_or_node_is_refused(self):
        with self.assertRaises(errors.BadBody):
            self.desks.ask(1, "session.end")
        with self.assertRaisesRegex(errors.NotFound, "there is no node 7"):
            self.desks.ask(1, "session.list", node="7")


class MissingTests(ClusterCase):
    def setUp(self) -> None:
        super().setUp()
        self.users = [self.guest(node, f"u{node}") for node in (1, 2, 3)]

    def missing(self, node: int, name: str, wait_s: float = 0, **fields: Any) -> tuple[Any, dict[str, str]]:
        """Return the reply, and the reason for each node that is missing from it."""
        reply = self.desks.ask(node, name, wait_s=wait_s, **fields)
        self.assertEqual(reply.answered + len(reply.missing), 3)
        return reply, {row.node: row.why for row in reply.missing}

    def test_unlinked_node_is_reported_immediately(self):
        self.cluster.partition(3)
        page, missing = self.missing(1, "session.list")
        self.assertEqual([row.user for row in page.sessions], ["u2", "u1"])
        self.assertEqual(missing, {"3": "this node has no link to it"})
        with self.assertRaisesRegex(errors.NotFound, "no answer from node 3"):
            self.desks.ask(1, "session.show", session=self.session_id(self.users[2]))

    def test_silent_node_times_out(self):
        self.cluster.transports[3].held.add(1)
        page, missing = self.missing(1, "user.list", wait_s=3)
        self.assertEqual([row.user for row in page.users], ["u1", "u2"])
        self.assertIn("api.nodes_timeout_s", missing["3"])

        self.cluster.transports[3].held.clear()
        self.cluster.transports[3].carry(1)
        self.cluster.settle(1)
        self.assertEqual(len(self.desks.ask(1, "user.list").users), 3)

    def test_exception_loses_only_one_nodes_reply(self):
        self.patch(self.cluster.cores[2].hub, "sessions", None)
        _, missing = self.missing(1, "session.list")
        self.assertEqual(list(missing), ["2"])
        self.assertEqual(len(self.flushLoggedErrors()), 1)


class TraceTests(ClusterCase):
    def follow(self, at: int, **filters: str) -> list[TraceShown]:
        """Follow traces through node ``at`` until the test ends, and return the list that collects them."""
        traces, following = self.desks.follow(at, **filters)

        def stop() -> None:
            following.cancel()
            self.cluster.settle()

        self.addCleanup(stop)
        return traces

    def steps(self, trace: TraceShown) -> list[tuple[str, str, int]]:
        return [(step.node, step.step, step.count) for step in trace.steps]

    def trace_as_reader(self):
        return self.follow(1, caller=Caller(name="viewer", permissions=frozenset(("read",))))

    def test_reader_does_not_see_the_keys_that_another_node_is_sent(self):
        ann = self.guest(2, "ann")
        traces = self.trace_as_reader()
        self.cluster.settle(0.1)
        ann.send(kinds.PULL, "$raft.put", {"key": "database", "value": "its address"})
        self.cluster.settle(2)
        self.assertEqual([trace.name for trace in traces], ["$raft.put"])
        self.assertNotIn("its address", repr(traces))

    def test_reader_gets_only_the_size_of_a_reply_on_another_node(self):
        ann = self.guest(2, "ann")
        bob = self.guest(2, "bob")
        bob.send(kinds.REGISTER, "salary")
        traces = self.trace_as_reader()
        self.cluster.settle(0.1)
        ann.send(kinds.PULL, "salary")
        self.cluster.settle(0.1)
        (call,) = bob.receive(kinds.PULL)
        bob.send(kinds.REPLY, "", b"1000", seq=call.seq)
        self.cluster.settle(2)
        self.assertEqual([trace.reply for trace in traces if trace.name == "salary"], [ReplyShown(size=4)])

    def test_other_node_returns_a_verbatim_body(self):
        body = b'{"a": 1.10, "a": 18446744073709551616}'
        ann = self.guest(2, "ann")
        traces = self.follow(1, caller=Caller(name="console", verbatim_bodies=True), channel="room")
        ann.send(kinds.PUBLISH, "room", body, codec=kinds.JSON)
        self.cluster.settle(0.1)
        self.assertEqual([(trace.data, trace.codec) for trace in traces], [(body, "json")])

    def test_publish_trace_spans_all_nodes(self):
        ann, *_ = self.guest(1, "ann"), self.guest(2, "bob", "room"), self.guest(3, "eve", "room")
        for node in (1, 2, 3):
            traces, following = self.desks.follow(node, channel="room")
            ann.send(kinds.PUBLISH, "room", b"hi")
            self.cluster.settle(0.1)
            (trace,) = traces
            self.assertEqual((trace.node, trace.user, trace.kind, trace.missing), ("1", "ann", "publish", ()))
            steps = [("1", "accepted", 0), ("1", "delivered", 0), ("1", "nodes", 2), ("1", "answered", 0)]
            self.assertEqual(sorted(self.steps(trace)), sorted([*steps, ("2", "delivered", 1), ("3", "delivered", 1)]))
            following.cancel()
            self.cluster.settle()

    def test_trace_shows_remote_call_and_push(self):
        ann = self.guest(1, "ann")
        bob = self.guest(2, "bob")
        bob.send(kinds.REGISTER, "price")
        self.cluster.settle()

        traces = self.follow(3, user="ann")
        ann.send(kinds.PULL, "price")
        self.cluster.settle(1)
        (request,) = bob.receive(kinds.PULL)
        bob.send(kinds.REPLY, "", b"5", seq=request.seq)
        ann.send(kinds.PUSH, "hi", user="bob")
        self.cluster.settle(0.1)

        call, push = traces
        steps = [("1", "accepted"), ("1", "nodes"), ("2", "sent"), ("1", "answered")]
        self.assertEqual([step[:2] for step in self.steps(call)], steps)
        self.assertIn(("2", "delivered", 1), self.steps(push))

    def test_following_user_shows_messages_from_other_nodes(self):
        ann = self.guest(1, "ann")
        _ = self.guest(2, "bob", "room")
        traces = self.follow(3, user="bob")
        others = self.follow(1, user="eve")
        ann.send(kinds.PUBLISH, "room", b"hi")
        self.cluster.settle(1)
        (trace,) = traces
        self.assertEqual((trace.node, trace.kind, trace.user), ("2", "event", "ann"))
        self.assertEqual(self.steps(trace), [("2", "delivered", 1)])
        self.assertEqual(others, [])

    def test_tracing_is_off_without_followers(self):
        _, following = self.desks.follow(1)
        self.assertTrue(all(core.hub.on_accepted for core in self.cluster.cores.values()))
        following.cancel()
        self.cluster.settle()
        for core in self.cluster.cores.values():
            self.assertEqual((core.hub.on_accepted, core.hub.on_delivered, core.hub.on_sent), (None, None, ()))

    def test_unreachable_node_is_reported_and_followed_later(self):
        self.cluster.partition(2)
        traces = self.follow(1)
        ann = self.guest(1, "ann")
        bob = self.guest(2, "bob")
        ann.send(kinds.PUBLISH, "a", b"")
        self.cluster.settle(1)
        self.assertEqual(traces.pop().missing, ("2",))

        self.cluster.join(2)
        self.cluster.settle(2)
        bob.send(kinds.PUBLISH, "b", b"")
        self.cluster.settle(1)
        self.assertEqual((traces[-1].node, traces[-1].name, traces[-1].missing), ("2", "b", ()))

    def test_followed_node_is_followed_again_after_return(self):
        traces = self.follow(1, node="2")
        bob = self.guest(2, "bob")
        self.cluster.partition(2)
        gone = self.patch(FanoutCoordinator, "select_nodes", Mock(side_effect=errors.NotFound("there is no node 2")))
        self.cluster.settle(3)

        gone.restore()
        self.cluster.join(2)
        self.cluster.settle(2)
        bob.send(kinds.PUBLISH, "b", b"")
        self.cluster.settle(1)
        self.assertEqual([(trace.node, trace.name, trace.missing) for trace in traces], [("2", "b", ())])

    def test_unreadable_reply_loses_only_that_nodes_traces(self):

        async def others(*request: object) -> AsyncIterator[FromNodes]:
            yield FromNodes()
            await Deferred()

        async def broken(*request: object) -> AsyncIterator[FromNodes]:
            raise ValueError
            yield

        self.patch(self.desks.by_node[2], "start_stream", others)
        self.patch(self.desks.by_node[3], "start_stream", broken)
        traces = self.follow(1)
        ann = self.guest(1, "ann")
        self.cluster.settle(1.5)
        ann.send(kinds.PUBLISH, "a", b"")
        self.cluster.settle(1)
        self.assertEqual([(trace.name, trace.missing) for trace in traces], [("a", ("2", "3"))])
        self.assertTrue(self.flushLoggedErrors(ValueError))
