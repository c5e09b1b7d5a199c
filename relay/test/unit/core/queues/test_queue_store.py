"""Tests for writes from queues to their store: ordering, and behaviour when the store is full."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.config import ChannelRule, Config
from relay.config.history import ChannelHistory
from relay.config.queues import QueueRule
from relay.test.support.fixtures.queue import QueueCore
from relay.wire import kinds

JOBS = QueueRule(pattern="jobs", lease_s=10, deliveries_max=3, backoff_s_min=1, backoff_s_max=4)


class StoreTests(SynchronousTestCase):
    def test_put_keeps_sessions_message_order(self):
        """Pushes and publications wait for the session's earlier puts, but consecutive puts are batched."""
        disk = ChannelRule(pattern="disk.*", history=ChannelHistory(kind="durable"))
        core = QueueCore(JOBS, later=True, config=Config(channels=(disk,)))
        core.later.advance()
        ann, worker = core.connect("ann"), core.connect("bob")
        worker.send(kinds.CONSUME, "jobs", credits=9, seq=0)
        worker.send(kinds.SUBSCRIBE, "disk.1", seq=0)
        core.store()
        core.turn()
        core.later.answer()

        for number in (1, 2):
            ann.send(kinds.PUSH, "put", b"%d" % number, queue="jobs", seq=0)
        ann.send(kinds.PUSH, "told", b"3", user="bob", seq=0)
        ann.send(kinds.PUBLISH, "disk.1", b"4", seq=0)
        ann.send(kinds.PUSH, "put", b"5", user="bob", level=1, seq=0)
        ann.send(kinds.PUSH, "refused", b"", level=1, queue="jobs", priority=9)
        ann.send(kinds.PUSH, "told", b"6", user="bob", seq=0)
        core.turn()
        self.assertEqual(len(core.later.waiting), 1)
        self.assertEqual((worker.receive(kinds.PUSH, kinds.EVENT), ann.receive()), ([], []))

        core.store()
        for _ in range(4):
            core.later.advance()
            core.turn()
            core.store()
        self.assertEqual(
            [message.body for message in worker.receive(kinds.PUSH, kinds.EVENT)], [b"1", b"2", b"3", b"4", b"6"]
        )
        self.assertEqual([message.kind for message in ann.receive()], [kinds.ERROR])
        self.assertEqual((core.router.sequencer.backlogs, ann.peer.pauses), ({}, set()))

    def test_unrequested_ack_is_retried_after_store_error(self):
        core = QueueCore(JOBS, later=True)
        core.later.advance()
        ann, worker = core.connect("ann"), core.connect("bob")
        worker.send(kinds.CONSUME, "jobs", credits=5)
        ann.send(kinds.PUSH, "job", queue="jobs")
        complete_store_operations(core)
        self.assertEqual([offset for offset, _ in core.deliveries(worker)], [1])

        core.later.error = errors.Full("the disk is full")
        worker.send(kinds.ACK, "jobs", offset=1, seq=0)
        for _ in range(3):
            complete_store_operations(core)
            core.pass_time(1.2)

        core.later.error = None
        core.pass_time(1.2)
        complete_store_operations(core)
        core.pass_time(20)
        complete_store_operations(core)
        self.assertEqual(core.deliveries(worker), [])
        self.assertEqual(core.queues.registry.settling, 0)

        second = QueueCore(JOBS, store=core.queue_store)
        self.assertEqual(second.command(second.connect("eve"), "info")["waiting"], 0)
        self.flushLoggedErrors()


def complete_store_operations(core: QueueCore) -> None:
    for _ in range(4):
        core.turn()
        core.later.advance()
        core.later.answer()
