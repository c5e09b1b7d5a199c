"""Tests for the permission to call a user or a session."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.config.auth import Permit
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.procedures import error_code_of, receive_call
from relay.wire import kinds


class CallPermissionTests(SynchronousTestCase):
    def test_calling_needs_call_permission(self):
        for permit, expected in ((Permit(call=("bob",)), None), (Permit(push=("bob",)), errors.Denied.code)):
            core = Core(permit=permit)
            ann, bob = core.connect("ann"), core.connect("bob")
            for target in ({"user": "bob"}, {"session": "s-2"}):
                seq = ann.send(kinds.PULL, "name?", b"", **target)
                if expected is None:
                    self.assertEqual(receive_call(bob).name, "name?")
                else:
                    self.assertEqual(error_code_of(ann.reply_to(seq)), expected)
