"""A session's trace shows the arguments and errors of privileged calls only if it could read them by itself."""

from twisted.internet.defer import ensureDeferred

from relay import errors
from relay.config.auth import Permit
from relay.core.sessions.in_process import in_process_identity
from relay.node.core import CoreService
from relay.test.support.fixtures.in_process import InProcessCase

SECRET = "the-password"
KEY = {"key": SECRET, "value": SECRET}
BAD_DOCUMENT = {"name": "db", "format": "yaml", "text": f"password: @{SECRET}"}


class SessionTraceTests(InProcessCase):
    def setUp(self):
        self.start(key_groups=[{"name": "orders"}])
        self.writer = self.connect()

    def start_trace(self, *call, subscribe=()):
        self.reader = self.connect(permissions={"call": ["$admin.trace", *call], "subscribe": subscribe})
        self.traces = []

        async def read():
            async with self.reader.call_stream("$admin.trace", {}) as replies:
                async for reply in replies:
                    self.traces.append(reply.value)

        ensureDeferred(read()).addErrback(lambda failure: failure.trap(errors.RelayError))
        self.pass_time(0.1)

    def shows(self, name, arguments):
        """Make a call, which may fail, and return whether the trace shows the secret in it."""
        self.traces.clear()
        call = ensureDeferred(self.writer.call(name, arguments))
        call.addErrback(lambda failure: failure.trap(errors.RelayError))
        self.wait_until(lambda: any(trace["name"] == name for trace in self.traces))
        return SECRET in repr(self.traces)

    def test_permission_to_trace_shows_none_of_them(self):
        self.start_trace()
        for name in ("$raft.put", "$keys.orders.put", "$backup.read", "$admin.kv.show", "$admin.node.check"):
            self.assertFalse(self.shows(name, KEY), name)
        for name in ("$config.put", "$admin.kv.save"):
            self.assertFalse(self.shows(name, BAD_DOCUMENT), name)

    def test_ordinary_call_is_shown(self):
        self.start_trace()
        self.assertTrue(self.shows("app.add", KEY))

    def test_code_of_a_room_is_hidden(self):
        self.start_trace()
        self.assertTrue(self.shows("$room.join", {"room": SECRET}))
        self.assertFalse(self.shows("$room.join", {"room": "lobby", "code": SECRET}))

    def test_ticket_of_a_tunnel_is_hidden(self):
        self.start_trace()
        self.assertFalse(self.shows("$tunnel.carrier", SECRET))

    def test_reader_of_one_group_sees_only_that_group(self):
        self.start_trace("$raft.range")
        self.assertTrue(self.shows("$raft.put", KEY))
        self.assertFalse(self.shows("$keys.orders.put", KEY))
        self.assertFalse(self.shows("$admin.kv.show", {"group": "orders", "key": SECRET}))

    def test_reader_of_all_documents_sees_them(self):
        self.start_trace("$config.get", subscribe=["config.**"])
        self.assertTrue(self.shows("$config.put", BAD_DOCUMENT))

    def test_reader_of_one_document_sees_none(self):
        self.start_trace("$config.get", subscribe=["config.prices"])
        self.assertFalse(self.shows("$config.put", BAD_DOCUMENT))

    def test_caller_of_an_operation_sees_its_arguments(self):
        self.start_trace("$admin.node.check")
        self.assertTrue(self.shows("$admin.node.check", {"text": SECRET}))

    def test_lost_permission_applies_to_an_open_trace(self):
        self.start_trace("$raft.range")
        self.assertTrue(self.shows("$raft.put", KEY))
        narrowed = in_process_identity("default", permit=Permit(call=("$admin.trace",)))
        self.service.parts[CoreService].sessions.replace_identity(self.session_of(self.reader), narrowed)
        self.assertFalse(self.shows("$raft.put", KEY))
