"""Compares batched durable publications on the fast path with the Python path."""

from __future__ import annotations

from collections.abc import Callable
from unittest import mock

from zope.interface import alsoProvides

from relay import errors
from relay.config import Config, Timing
from relay.config.history import HistoryLimits
from relay.core.sessions.session import NO_RESUME_BUFFER
from relay.interfaces import ISharedHistory
from relay.test.support.fixtures.fastpath import SAFE, FastPathCase, request_with, session_of
from relay.test.support.models.fastpath_twins import Side
from relay.wire import kinds
from relay.wire.message import Message


class SeriesTests(FastPathCase):
    """Ann publishes to the durable channel ``safe``. Both implementations must agree after each step."""

    # SAFE is three publications, of which the first and the last ask for a reply.
    # A client's ``send`` returns the number of frames that the fast path left to Python.

    def test_durable_batch_is_delivered_after_storing(self) -> None:
        for members in ((), (self.bob,)):
            for member in members:
                member.send(request_with(kinds.SUBSCRIBE, "safe"))
            self.complete_writes()
            frames_left_to_python = self.ann.send(*SAFE) + self.ann.send(*SAFE)
            self.assertEqual(frames_left_to_python, 0 if members else len(SAFE))
            self.assertEqual(self.ann.take() + self.bob.take(), [])
            answers = self.complete_writes()
            self.assertEqual(
                [(message.seq, message.get(kinds.REACHED)) for message in answers], [(7, len(members))] * 4
            )
        self.assertEqual([message.get(kinds.OFFSET) for message in answers], [7, 9, 10, 12])

    def test_store_without_runs_gets_single_records(self) -> None:
        self.twins.both(lambda side: setattr(side.core.durable, "runs", False))
        self.assertEqual(self.publish_batch() + self.publish_batch(), [1, 3, 4, 6])

    def test_history_shared_by_a_cluster(self) -> None:
        """Subscribers are counted but left to the store to notify. A shared subscription is served from here."""
        remote_nodes = mock.Mock(has_shared_subscriptions=False)
        self.twins.both(lambda side: alsoProvides(side.core.durable, ISharedHistory))
        self.twins.both(lambda side: side.core.add_collaborators(remote_nodes=remote_nodes))
        self.publish_batch()

        for reached, name in ((0, "other"), (1, "safe"), (2, "$group.workers.safe")):
            self.bob.send(request_with(kinds.SUBSCRIBE, name))
            self.complete_writes()
            self.assertEqual(self.ann.send(*SAFE), 0)
            self.twins.both(lambda side: side.core.store())
            self.twins.agree()
            self.assertEqual([message.get(kinds.REACHED) for message in self.ann.take()], [reached] * 2)
            self.assertEqual(len(self.bob.take()), 3 if reached == 2 else 0)
        self.assertNotIn(kinds.PUBLISH, [call.args[2].kind for call in remote_nodes.send_message.call_args_list])

    def test_history_of_one_node_is_forwarded(self) -> None:
        """If the store is not shared, the other nodes get each publication once it is stored."""
        remote_nodes = mock.Mock(has_shared_subscriptions=False)
        self.twins.both(lambda side: side.core.add_collaborators(remote_nodes=remote_nodes))
        self.publish_batch()
        self.publish_batch()
        forwarded = [call.args[2].body for call in remote_nodes.send_message.call_args_list]
        self.assertEqual(forwarded, [message.body for message in SAFE] * 4)

    def test_store_error_reaches_each_publication(self) -> None:
        self.connect_clients(config=Config(history=HistoryLimits(waiting_bytes_max=70)))
        self.ann.send(SAFE[0])
        self.complete_writes()

        self.ann.send(*SAFE[:2])
        self.ann.send(*SAFE[:2])
        self.assertEqual([message.get(kinds.ERROR_NAME) for message in self.ann.take()], ["full"] * 2)

        self.twins.both(lambda side: setattr(side.core.durable, "failing", errors.Unavailable()))
        self.assertEqual([message.get(kinds.ERROR_NAME) for message in self.complete_writes()], ["unavailable"] * 2)

    def test_batched_replies_match_single_ones(self) -> None:
        for form, resume in (("tcp", True), ("joined", True), ("ws", True), ("tcp", False)):
            self.connect_clients(form, resume=resume)
            self.assertEqual(self.publish_batch(), [1, 3])
            self.assertEqual(self.publish_batch(), [4, 6])

            self.ann.send(Message(kinds.PONG, fields={kinds.RECEIVED: self.ann.received}))
            self.assertEqual(session_of(self.twins.sides[0], "ann").unacked_bytes, 0)
            self.twins.both(lambda side: side.core.pass_time(self.twins.config.timing.heartbeat_s * 0.6))
            self.assertEqual(self.publish_batch(), [7, 9])
            self.assertEqual(len(NO_RESUME_BUFFER), 0)

    def test_batch_without_acks_gets_no_replies(self) -> None:
        self.publish_batch()
        without_reply = SAFE[1]
        self.assertEqual(self.ann.send(without_reply, without_reply), 0)
        self.assertEqual(self.complete_writes(), [])

    def test_older_replies_are_evicted_from_resume_buffer(self) -> None:
        self.connect_clients(config=Config(timing=Timing(resume_bytes_max=1000, resume_ack_bytes=500)))
        for _ in range(6):
            self.assertEqual(len(self.publish_batch()), 2)
        self.assertLessEqual(session_of(self.twins.sides[0], "ann").unacked_bytes, 1000)

    def test_publisher_may_change_state_during_write(self) -> None:
        changes: tuple[Callable[[Side], object], ...] = (
            lambda side: side.transports[self.ann.number].producer.pauseProducing(),
            lambda side: side.transports[self.ann.number].lose(),
            lambda side: session_of(side, "ann").close(kinds.EXPIRED),
        )
        for change in changes:
            self.connect_clients()
            self.publish_batch()
            self.assertEqual(self.ann.send(*SAFE), 0)
            self.twins.both(change)
            self.assertNotIn(kinds.REPLY, [message.kind for message in self.complete_writes()])

    def test_replies_follow_encoding_of_resumed_connection(self) -> None:
        self.publish_batch()
        self.publish_batch()
        self.ann.send(*SAFE)

        self.ann.received -= 2  # the last two replies were lost with the connection
        self.ann = self.twins.client("json", "ann", was=self.ann)
        offsets = [message.get(kinds.OFFSET) for message in self.complete_writes() if message.kind == kinds.REPLY]
        self.assertEqual(offsets, [4, 6, 7, 9])

    def publish_batch(self) -> list[int]:
        """Publish and store three messages, and return the offsets in Ann's replies."""
        self.ann.send(*SAFE)
        return [message.get(kinds.OFFSET) for message in self.complete_writes() if message.kind == kinds.REPLY]

    def complete_writes(self) -> list[Message]:
        """Complete the pending writes, and return the frames that Ann has received."""
        self.twins.both(lambda side: side.core.store())
        self.twins.agree()
        self.bob.take()
        return self.ann.take()
