"""Tests for the permission ``enqueue``."""

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.config.auth import Permit
from relay.core.auth.grant import check_permit
from relay.errors import ConfigError
from relay.test.support.fixtures.queue import QueueCore
from relay.wire import kinds


def may_enqueue(permit, queue):
    core = QueueCore(permit=permit)
    return core.put(core.connect("bob"), queue).kind == kinds.REPLY


class EnqueuePermissionTests(SynchronousTestCase):
    def test_push_allows_no_queue(self):
        self.assertFalse(may_enqueue(Permit(push=("jobs",)), "jobs"))

    def test_empty_list_allows_no_queue(self):
        self.assertFalse(may_enqueue(Permit(push=("**",), enqueue=()), "jobs"))

    def test_list_can_name_the_user_and_needs_no_push(self):
        self.assertTrue(may_enqueue(Permit(enqueue=("jobs.{user}",)), "jobs.bob"))
        self.assertFalse(may_enqueue(Permit(enqueue=("jobs.{user}",)), "jobs.ann"))

    def test_malformed_pattern_is_rejected(self):
        self.assertRaises(ConfigError, check_permit, Permit(enqueue=("**.jobs",)), "permissions")

    def test_absent_list_is_neither_encoded_nor_shown(self):
        self.assertNotIn(b"enqueue", msgspec.msgpack.encode(Permit()))
        self.assertNotIn("enqueue", repr(Permit()))

    def test_empty_list_survives_serialization(self):
        self.assertEqual(msgspec.msgpack.decode(msgspec.msgpack.encode(Permit(enqueue=())), type=Permit).enqueue, ())
