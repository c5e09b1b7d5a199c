"""Tests for queue administration, routing pushes to queues, and the permissions for both."""

from __future__ import annotations

from base64 import b64decode
from typing import Any

import msgspec
from twisted.internet.defer import fail
from twisted.logger import globalLogPublisher
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.config import Config
from relay.config.auth import EVERYTHING, Permit
from relay.config.queues import PushRule, QueueLimits, QueueRule
from relay.core.permissions import permissions_for
from relay.core.queues.registry import rule_of
from relay.test.support.fixtures.queue import QueueCore
from relay.wire import kinds


class CommandTests(SynchronousTestCase):
    def setUp(self):
        self.core = QueueCore(QueueRule(pattern="jobs", backoff_s_min=0, deliveries_max=1))
        self.ann = self.core.connect("ann")

    def test_peek_pages_without_consuming(self):
        self.core.put(self.ann, body=b"one", name="job.one", ordering_key="k", ttl_ms=1000)
        self.core.put(self.ann, body=b"\xff", priority=0)
        page = self.core.command(self.ann, "peek")
        self.assertEqual(page["more"], False)
        first, second = page["messages"]
        self.assertEqual(b64decode(second.pop("data")), b"\xff")
        expected = {
            "offset": 1,
            "accepted_at": 10**12,
            "priority": 1,
            "deliveries": 0,
            "expires_at": 10**12 + 1000,
            "ordering_key": "k",
            "name": "job.one",
            "from_user": "ann",
            "codec": 0,
            "data": "b25l",
        }
        self.assertEqual(first, expected)
        self.assertEqual(
            [message["offset"] for message in self.core.command(self.ann, "peek", after=1)["messages"]], [2]
        )

        self.core = QueueCore(config=Config(queue_limits=QueueLimits(peek_max=3, peek_bytes_max=1000)))
        ann = self.core.connect("ann")
        for _ in range(5):
            self.core.put(ann)
        self.assertEqual(len(self.core.command(ann, "peek", limit=100)["messages"]), 3)

        for _ in range(3):
            self.core.put(ann, "large", b"x" * 2000)
        page = self.core.command(ann, "peek", "large")
        self.assertEqual((len(page["messages"]), page["more"]), (1, True))

    def test_paused_queue_delivers_nothing(self):
        worker = self.core.worker()
        self.core.put(self.ann)
        self.assertEqual([offset for offset, _ in self.core.deliveries(worker)], [1])

        self.assertEqual(self.core.command(self.ann, "pause"), {"paused": True})
        self.core.put(self.ann)
        seq = worker.send(kinds.ACK, "jobs", offset=1)
        self.assertEqual(self.core.deliveries(worker), [])
        self.core.pass_time(1)
        self.assertEqual(self.core.command(self.ann, "info")["waiting"], 1)

        self.core.command(self.ann, "resume")
        self.assertEqual([offset for offset, _ in self.core.deliveries(worker)], [2])
        self.assertTrue(seq)

    def test_purge_removes_all_earlier_messages(self):
        """That includes leased, delayed and unwritten messages."""
        worker = self.core.worker(credits=1)
        for deliver_at in (0, 0, int(self.core.hub.unix_time() * 1000) + 1000):
            self.core.put(self.ann, deliver_at=deliver_at)
        self.core.deliveries(worker)

        self.ann.send(kinds.PUSH, "job", queue="jobs")
        self.assertEqual(self.core.command(self.ann, "purge"), {"removed": 4})
        self.assertEqual(self.core.command(self.ann, "info")["waiting"], 0)
        late = worker.send(kinds.ACK, "jobs", offset=1)
        self.core.pass_time(2)
        self.assertEqual(worker.reply_to(late).get(kinds.ERROR_CODE), errors.NotFound.code)

        self.core.put(self.ann)
        self.assertEqual([offset for offset, _ in self.core.deliveries(worker)], [5])

    def test_dead_letters_are_listed_requeued_and_removed(self):
        worker = self.core.worker(credits=2000)
        for _ in range(1205):
            self.ann.send(kinds.PUSH, "job", queue="jobs", seq=0)
        numbers = [offset for offset, _ in self.core.deliveries(worker)]
        self.assertEqual(len(numbers), 1205)

        worker.send(kinds.NACK, "jobs", {"offsets": numbers, "reason": "why"})
        self.core.turn()
        info = self.core.command(self.ann, "info")
        self.assertEqual((info["waiting"], info["dead"]), (0, 1205))
        page = self.core.command(self.ann, "dead", after=7, limit=1)
        self.assertEqual((page["messages"][0]["offset"], page["messages"][0]["reason"]), (8, "why, delivery 1"))

        self.assertEqual(self.core.command(self.ann, "requeue", offsets=[3, 3, 9999]), {"requeued": 1})
        (again,) = worker.receive(kinds.PUSH)
        self.assertEqual((again.get(kinds.OFFSET), again.get(kinds.DELIVERIES)), (3, 1))
        self.assertEqual(self.core.command(self.ann, "remove", offsets=[1, 2]), {"removed": 2})
        self.assertEqual(self.core.command(self.ann, "requeue"), {"requeued": 1202})
        self.assertEqual(len(self.core.deliveries(worker)), 1202)

        worker.send(kinds.NACK, "jobs", {"offsets": numbers[3:], "dead": True})
        self.core.turn()
        self.assertEqual(self.core.command(self.ann, "remove"), {"removed": 1202})
        info = self.core.command(self.ann, "info")
        self.assertEqual((info["waiting"], info["dead"]), (1, 0))

    def test_letters_that_cannot_be_published(self):
        """The failure is logged, and the message is dead all the same."""

        def refuse(realm, message):
            raise errors.Denied("no")

        core = QueueCore(QueueRule(pattern="jobs", dead_letter="dead.jobs"))
        ann, worker = core.connect("ann"), core.worker()
        lines: Any = []
        globalLogPublisher.addObserver(lines.append)
        self.addCleanup(globalLogPublisher.removeObserver, lines.append)

        for number, publish in enumerate((refuse, lambda realm, message: fail(errors.Full("no room"))), 1):
            core.queues.registry.dead_letters.publish = publish
            core.put(ann)
            worker.send(kinds.NACK, "jobs", {"dead": True}, offset=number)
            core.pass_time(2)
        self.assertEqual(core.command(ann, "info")["dead"], 2)
        failures = [line for line in lines if "error" in line]
        self.assertEqual([line["error"] for line in failures if line.get("queue") == "jobs"], ["no", "no room"])

    def test_unknown_command_is_refused(self):
        numbers = [{"op": "remove", "offsets": [offset]} for offset in (0, 2**63)]
        for body in ({"op": "drop"}, {}, {"op": "peek", "limit": 0}, {"op": "peek", "after": 2**63}, *numbers):
            seq = self.ann.send(kinds.QUEUE_KIND, "jobs", body)
            self.assertEqual(self.ann.reply_to(seq).get(kinds.ERROR_CODE), errors.BadBody.code, body)

        for op, answer in (
            (
                "info",
                {
                    "waiting": 0,
                    "dead": 0,
                    "bytes": 0,
                    "paused": False,
                    "consumers": 0,
                    "leased": 0,
                    "retrying": 0,
                    "ready": 0,
                },
            ),
            ("peek", {"messages": [], "more": False}),
            ("requeue", {"requeued": 0}),
            ("purge", {"removed": 0}),
            ("resume", {"paused": False}),
        ):
            self.assertEqual(self.core.command(self.ann, op, "nothing"), answer)
        self.assertEqual(self.core.queues.registry.queues, {})

    def test_node_without_store_rejects_commands(self):
        self.core.queues.registry._store = None
        for kind, more in (
            (kinds.CONSUME, {}),
            (kinds.QUEUE_KIND, {"body": {"op": "info"}}),
            (kinds.PUSH, {"queue": "jobs"}),
        ):
            answer = self.ann.reply_to(self.ann.send(kind, "jobs", **more))
            self.assertEqual(answer.get(kinds.ERROR_CODE), errors.Unsupported.code)


class TargetTests(SynchronousTestCase):
    def test_level_decides_whether_push_is_stored(self):
        """Level 0 is delivered directly. Higher levels go to an inbox, which only users have."""
        core = QueueCore()
        ann, bob = core.connect("ann"), core.connect("bob")
        for level, delivered in ((0, 1), (1, 0)):
            seq = ann.send(kinds.PUSH, "n", b"x", user="bob", level=level)
            core.turn()
            self.assertEqual(len(bob.receive(kinds.PUSH)), delivered)
            self.assertEqual(kinds.OFFSET in (ann.reply_to(seq).fields or {}), not delivered)

        for target in ({"session": "s"}, {"all": True}, {"procedure": "p"}, {"user": "bob", "device": "d"}):
            seq = ann.send(kinds.PUSH, "n", level=1, **target)
            self.assertEqual(ann.reply_to(seq).get(kinds.ERROR_CODE), errors.Unsupported.code, target)

    def test_idempotency_key_is_scoped_to_user_and_window(self):
        core = QueueCore(QueueRule(pattern="jobs", idempotency_s=5))
        ann, bob = core.connect("ann"), core.connect("bob")
        worker = core.worker()
        for guest, number in ((ann, 1), (ann, 1), (core.connect("ann"), 1), (bob, 2)):
            answer = core.put(guest, idempotency_key="k", level=2)
            self.assertEqual(answer.get(kinds.OFFSET), number)
        self.assertEqual([offset for offset, _ in core.deliveries(worker)], [1, 2])

        worker.send(kinds.ACK, "jobs", offset=1)
        core.turn()
        self.assertEqual(core.put(ann, idempotency_key="k").get(kinds.OFFSET), 1)
        for other in ({"body": b"y"}, {"name": "other"}):
            self.assertEqual(core.put(ann, idempotency_key="k", **other).get(kinds.ERROR_CODE), errors.Conflict.code)
        self.assertEqual(core.put(ann, idempotency_key="k").get(kinds.REPEATED), True)

        core.pass_time(6)
        answer = core.put(ann, idempotency_key="k", body=b"y")
        self.assertEqual((answer.get(kinds.OFFSET), answer.get(kinds.REPEATED)), (3, None))

    def test_rule_can_route_push_to_inbox(self):
        rules = (PushRule(pattern="mail.**", inbox="always"), PushRule(pattern="call.*", inbox="away"))
        core = QueueCore(config=Config(pushes=rules))
        ann = core.connect("ann")
        bob = None

        def stored(name, **more):
            seq = ann.send(kinds.PUSH, name, user="bob", **more)
            if bob is not None:
                bob.answer_pings()
            core.turn()
            return kinds.OFFSET in (ann.reply_to(seq).fields or {})

        self.assertEqual([stored(name) for name in ("mail.1", "call.1", "other")], [True, True, False])

        bob = core.connect("bob", features=["resume"])
        self.assertEqual([stored(name) for name in ("mail.1", "call.1", "other")], [True, False, False])
        self.assertFalse(stored("mail.1", level=0))
        bob.disconnect()
        self.assertTrue(stored("call.1"))

    def test_each_operation_needs_its_permission(self):
        permit = Permit(push=("{user}",), enqueue=("jobs.*",), consume=("jobs.a",), manage=("jobs.{user}",))
        core = QueueCore(permit=permit)
        bob = core.connect("bob")
        denied = errors.Denied.code
        for kind, name, more, code in (
            (kinds.PUSH, "n", {"queue": "jobs.a"}, None),
            (kinds.PUSH, "n", {"queue": "other"}, denied),
            (kinds.PUSH, "n", {"queue": "$inbox"}, denied),
            (kinds.PUSH, "n", {"queue": "$inbox.ann"}, denied),
            (kinds.PUSH, "n", {"user": "bob", "level": 1}, None),
            (kinds.PUSH, "n", {"user": "ann", "level": 1}, denied),
            (kinds.PUSH, "n", {"queue": "a\0"}, errors.BadName.code),
            (kinds.CONSUME, "jobs.a", {}, None),
            (kinds.CONSUME, "jobs.b", {}, denied),
            (kinds.CONSUME, "$inbox", {}, None),
            (kinds.CONSUME, "$inbox.ann", {}, denied),
            (kinds.CONSUME, "", {}, errors.BadName.code),
            (kinds.QUEUE_KIND, "jobs.bob", {"body": {"op": "info"}}, None),
            (kinds.QUEUE_KIND, "jobs.a", {"body": {"op": "info"}}, denied),
            (kinds.QUEUE_KIND, "$inbox", {"body": {"op": "info"}}, None),
        ):
            seq = bob.send(kind, name, **more)
            core.turn()
            self.assertEqual(bob.reply_to(seq).get(kinds.ERROR_CODE), code, (kind, name, more))

    def test_queues_are_separate_per_realm(self):
        core = QueueCore()
        ann, eve = core.connect("ann"), core.connect("eve", realm="other")
        core.put(ann)
        self.assertEqual(core.command(eve, "info")["waiting"], 0)
        self.assertEqual(core.put(eve).get(kinds.OFFSET), 1)

    def test_first_matching_rule_applies(self):
        """A name that starts with ``$`` needs a pattern that does too. Every inbox matches as ``$inbox``."""
        rules = [QueueRule(pattern=glob) for glob in ("a.b", "**", "$inbox", "$*")]
        for name, pattern in (
            ("a.b", "a.b"),
            ("a.c", "**"),
            ("$inbox.ann", "$inbox"),
            ("$inbox.ann.b", "$inbox"),
            ("$webhooks", "**"),
        ):
            self.assertEqual(rule_of(rules, name).pattern, pattern, name)

    def test_reloaded_rules_apply_to_existing_queues(self):
        core = QueueCore(QueueRule(pattern="jobs", messages_max=1))
        ann = core.connect("ann")
        core.put(ann)
        self.assertEqual(core.put(ann).kind, kinds.ERROR)
        core.hub.reconfigure(msgspec.structs.replace(core.config, queues=()))
        core.queues.registry.reconfigure()
        self.assertEqual(core.put(ann).kind, kinds.REPLY)

    def test_everything_is_allowed_by_default(self):
        self.assertTrue(permissions_for(EVERYTHING, "ann").allows("consume", "jobs"))
