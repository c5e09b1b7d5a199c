"""Tests for the admin operation table, its dispatcher, and the session and token operations."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Awaitable
from pathlib import Path
from typing import Any

import msgspec
from twisted.internet.defer import CancelledError, Deferred, maybeDeferred
from twisted.logger import capturedLogs, formatEvent
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.handlers.revocations import RevocationOperations
from relay.admin.handlers.sessions import SCAN_BATCH_SIZE, SessionOperations
from relay.admin.key_sessions import ApiKeySessions
from relay.admin.rpc import add_procedures
from relay.admin.schema import sessions as operations
from relay.admin.schema.catalog import OPERATIONS, PREFIX
from relay.admin.schema.sessions import EndSessions, ListSessions, RefreshSessions, RevokeToken, SessionPage
from relay.app import Application
from relay.cli.main import ALIASES, COMMANDS
from relay.config import Config, Handlers
from relay.config.auth import Auth, Permit
from relay.config.loader.schema import description, strip_metadata
from relay.core.auth.revocation_entries import Revocation
from relay.core.auth.revocation_file import FILE, encode_lines
from relay.core.auth.revocation_sync import RevocationSync
from relay.core.auth.revocations import Revocations
from relay.core.identity import Identity
from relay.core.node_api import NodeApi
from relay.core.permissions import permissions_for
from relay.core.rpc.system_access import SystemProcedureGuard
from relay.errors import ConfigError, LimitExceeded, Unauthenticated, Unavailable
from relay.test.support.fakes_app import FakeNode
from relay.test.support.fixtures.core import Core, FakeClient
from relay.wire import kinds
from relay.wire.message import Message

OPERATOR = Caller(name="test", realm="default")


class TableTests(SynchronousTestCase):
    def test_operations_are_well_formed(self):
        for name, operation in OPERATIONS.items():
            self.assertRegex(name, r"\A[a-z]+(\.[a-z]+)?\Z")
            self.assertTrue(operation.about.endswith("."), name)
            self.assertRaises(msgspec.ValidationError, msgspec.convert, {"nonsense": 1}, operation.request)
            noun, dot, _ = name.partition(".")
            if dot:
                self.assertIn(ALIASES.get(noun, noun), COMMANDS)

    def test_fields_have_descriptions_and_unique_numbers(self):
        seen = set()
        structs = [shape for operation in OPERATIONS.values() for shape in (operation.request, operation.reply)]
        while structs:
            struct = structs.pop()
            type_info: Any = msgspec.inspect.type_info(struct)
            numbers = [field.type.extra["number"] for field in type_info.fields]
            self.assertEqual(len(set(numbers)), len(numbers), struct)
            for field in type_info.fields:
                self.assertTrue(description(field.type), (struct, field.name))
                inner = getattr(strip_metadata(field.type), "item_type", None)
                item: Any = getattr(inner, "cls", None)
                if item is not None and item not in seen:
                    seen.add(item)
                    structs.append(item)


class OperationsCase(SynchronousTestCase):
    """A core that takes each client's identity from its hello, with an admin dispatcher."""

    def setUp(self) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="relay"))
        self.addCleanup(shutil.rmtree, self.folder)
        self.core = Core(Config(auth=Auth(revocations_max=3)))
        self.core.identify = lambda hello, peer: self.identify(hello)
        self.revocations = self.open_revocations()
        self.dispatcher = AdminDispatcher(self.core.clock)
        SessionOperations(self.dispatcher, self.core.hub, self.core.sessions)
        self.revocation_sync = RevocationSync(self.core.hub, self.core.sessions, self.revocations)
        RevocationOperations(self.dispatcher, self.core.hub, self.core.sessions, self.revocation_sync)

    def open_revocations(self) -> Revocations:
        return Revocations(self.folder, self.core.hub.unix_time, maybeDeferred)

    def identify(self, hello: Any) -> Identity:
        identity = Identity(
            hello.user,
            hello.realm or "default",
            permissions_for(self.core.permit, hello.user),
            "jwt" if hello.token else "anonymous",
            token_id=hello.token,
            issued_at=self.core.hub.unix_time(),
        )
        self.revocations.check(identity)
        return identity

    def ask(self, operation: Any, request: Any, caller: Caller = OPERATOR) -> Any:
        return self.run_until_done(self.dispatcher.execute(operation, request, caller))

    def run_until_done(self, awaitable: Awaitable[Any]) -> Any:
        """Advance the clock until ``awaitable`` has a result, and return it."""
        deferred: Deferred[Any] = Deferred.fromCoroutine(awaitable)  # type: ignore[arg-type]
        while not deferred.called:
            self.core.clock.advance(0)
        return self.successResultOf(deferred)

    def rejection(self, error: type[Exception], operation: Any, request: Any, caller: Caller = OPERATOR) -> str:
        failure = self.failureResultOf(
            Deferred.fromCoroutine(self.dispatcher.execute(operation, request, caller)), error
        )
        return str(failure.value)

    def guest(self, user: str, address: str = "", **hello: Any) -> FakeClient:
        guest = FakeClient(self.core, address)
        guest.hello(user=user, **hello)
        guest.inbox.clear()
        return guest


class SessionTests(OperationsCase):
    def users(self, caller: Caller = OPERATOR, **filters: str) -> list[str]:
        page: SessionPage = self.ask(operations.LIST_SESSIONS, msgspec.convert(filters, ListSessions), caller)
        return [session.user for session in page.sessions]

    def test_change_is_completed_and_audited_after_caller_leaves(self):
        clients = [self.guest(f"user{number}") for number in range(40)]
        request = EndSessions(everybody=True)
        with capturedLogs() as events:
            reply = Deferred.fromCoroutine(self.dispatcher.execute(operations.END_SESSIONS, request, OPERATOR))
            reply.cancel()
            self.failureResultOf(reply, CancelledError)
            self.core.pass_time(1)

        self.assertEqual({client.goodbye().reason for client in clients}, {kinds.KICKED})
        self.assertEqual([event["outcome"] for event in events if event.get("operation") == "session.end"], ["done"])

    def test_sessions_are_listed_newest_first_within_realm(self):
        self.guest("ann", "203.0.113.7", token="t1", device="phone")
        self.guest("bob", "203.0.113.200", token="t2")
        self.guest("ann", "198.51.100.1")
        self.guest("eve", realm="elsewhere")

        self.assertEqual(self.users(), ["ann", "bob", "ann"])
        self.assertEqual(self.users(Caller(name="test")), ["eve", "ann", "bob", "ann"])
        for filters, users in (
            ({"user": "ann"}, ["ann", "ann"]),
            ({"user": "ann", "device": "phone"}, ["ann"]),
            ({"user": "eve"}, []),
            ({"token": "t2"}, ["bob"]),
            ({"method": "jwt"}, ["bob", "ann"]),
            ({"address": "203.0.113.0/24"}, ["bob", "ann"]),
            ({"address": "198.51.100.1"}, ["ann"]),
            ({"listener": "nowhere"}, []),
            ({"session": "s-2"}, ["bob"]),
            ({"session": "s-4"}, []),
            ({"session": "nonsense"}, []),
        ):
            self.assertEqual(self.users(OPERATOR, **filters), users, filters)
        self.assertIn(
            "nonsense", self.rejection(errors.BadBody, operations.LIST_SESSIONS, ListSessions(address="nonsense"))
        )

    def test_sessions_are_filtered_by_client_protocol_and_idle_time(self):
        guest = self.guest("ann", client="relay-js/2.1")
        self.guest("bob", client="other/1")
        for filters, users in (
            ({"client": "relay-js"}, ["ann"]),
            ({"client": "js"}, []),
            ({"dialect": "other"}, []),
            ({"dialect": guest.peer.dialect}, ["bob", "ann"]),
        ):
            self.assertEqual(self.users(OPERATOR, **filters), users, filters)

        heartbeat_s = self.core.hub.config.timing.heartbeat_s
        for _ in range(4):
            self.core.pass_time(heartbeat_s / 2)
            guest.send(kinds.PUBLISH, "a", b"")
            for connection in self.core.sessions.connections.values():
                connection.receive(Message(kinds.PONG))
        page = self.ask(operations.LIST_SESSIONS, ListSessions(idle_s=heartbeat_s))
        self.assertEqual([(session.user, session.client) for session in page.sessions], [("bob", "other/1")])

    def test_each_filter_applies_to_each_operation_beside_each_way_of_selecting(self):
        def count(operation, fields):
            sessions = self.ask(operation, operation.request(**fields)).sessions
            return sessions if isinstance(sessions, int) else len(sessions)

        session = self.guest("ann", token="t1").connection.session
        selections = [{"session": session.id}, {"user": "ann"}, {"token": "t1"}, {"method": "jwt"}]
        for operation in (operations.LIST_SESSIONS, operations.REFRESH_SESSIONS, operations.END_SESSIONS):
            everybody = {} if operation is operations.LIST_SESSIONS else {"everybody": True}
            for selection in (*selections, everybody):
                for name in operations.FILTERS:
                    self.assertEqual(count(operation, selection | {name: "192.0.2.99"}), 0, (operation.name, name))
            self.assertEqual(count(operation, everybody), 1)

    def test_paging_is_stable_under_changes(self):
        guests = [self.guest(f"u{number}") for number in range(5)]
        page = self.ask(operations.LIST_SESSIONS, ListSessions(limit=2))
        self.assertEqual([session.user for session in page.sessions], ["u4", "u3"])

        self.core.sessions.end(guests[3].connection.session, "test")
        self.guest("new")
        page = self.ask(operations.LIST_SESSIONS, ListSessions(limit=2, after=page.next))
        self.assertEqual([session.user for session in page.sessions], ["u2", "u1"])
        page = self.ask(operations.LIST_SESSIONS, ListSessions(limit=2, after=page.next))
        self.assertEqual(([session.user for session in page.sessions], page.next), (["u0"], ""))
        self.rejection(errors.BadBody, operations.LIST_SESSIONS, ListSessions(after="nonsense"))

    def test_large_filter_yields_to_reactor(self):
        session = self.guest("ann").connection.session
        self.core.hub.sessions.update({f"x-{number:x}": session for number in range(2 * SCAN_BATCH_SIZE)})
        listing = Deferred.fromCoroutine(
            self.dispatcher.execute(operations.LIST_SESSIONS, ListSessions(device="none"), OPERATOR)
        )
        self.assertNoResult(listing)
        self.core.clock.advance(0)
        self.assertEqual(self.successResultOf(listing).sessions, ())

    def test_ending_sessions_reports_reason_and_count(self):
        """A request without a filter is rejected instead of ending all sessions."""
        ann = self.guest("ann")
        bob = self.guest("bob")
        self.rejection(errors.BadBody, operations.END_SESSIONS, EndSessions())
        self.assertEqual(self.ask(operations.END_SESSIONS, EndSessions(user="ann", text="too loud")).sessions, 1)
        self.assertEqual((ann.goodbye().reason, ann.goodbye().text), (kinds.KICKED, "too loud"))
        self.assertIsNone(bob.peer.closed)

        for number in range(50):
            self.guest(f"u{number}")
        self.assertEqual(self.ask(operations.END_SESSIONS, EndSessions(everybody=True)).sessions, 51)
        self.assertEqual(self.core.hub.sessions, {})

    def test_refresh_closes_clients_without_new_token(self):
        ann = self.guest("ann", token="t1")
        bob = self.guest("bob", token="t2")
        request = RefreshSessions(method="jwt", within_s=20)
        self.assertEqual(self.ask(operations.REFRESH_SESSIONS, request).sessions, 2)
        (refresh,) = ann.receive(kinds.REFRESH)
        self.assertEqual(msgspec.json.decode(refresh.body), {"expires_in_ms": 20_000})

        ann.send(kinds.REFRESH, "", {"token": "t3"})
        self.core.identify = lambda hello, peer: Identity("ann", "default", permissions_for(Permit(), "ann"), "jwt")
        ann.send(kinds.REFRESH, "", {"token": "t3"})
        self.core.pass_time(21)
        self.assertIsNone(ann.peer.closed)
        self.assertEqual(bob.goodbye().reason, kinds.EXPIRED)


class RevocationTests(OperationsCase):
    def test_revoked_token_stays_revoked_after_restart(self):
        thief = self.guest("ann", token="stolen")
        honest = self.guest("ann", token="own")
        self.assertEqual(self.ask(operations.REVOKE_TOKEN, RevokeToken(token="stolen")).sessions, 1)
        self.assertEqual((thief.goodbye().reason, honest.peer.closed), (kinds.REVOKED, None))

        for _ in range(2):
            again = FakeClient(self.core)
            again.send(kinds.HELLO, "", {"user": "ann", "token": "stolen"}, seq=0)
            self.assertEqual(again.goodbye().reason, kinds.UNAUTHORIZED)
            self.guest("ann", token="own")
            self.revocations = self.open_revocations()

    def test_exact_cutoff_survives_a_restart(self):
        self.core.pass_time(5.75)
        cutoff = self.core.hub.unix_time() - 0.25
        self.ask(operations.REVOKE_TOKEN, RevokeToken(user="ann", issuer_time_us=int(cutoff * 1_000_000)))

        [revocation] = self.open_revocations()
        self.assertAlmostEqual(revocation.cutoff, cutoff, places=3)

    def test_issuer_time_in_the_future_does_not_lock_the_user_out(self):
        tomorrow = self.core.hub.unix_time() + 86_400
        self.ask(operations.REVOKE_TOKEN, RevokeToken(user="ann", issuer_time_us=int(tomorrow * 1_000_000)))

        [revocation] = self.revocations
        self.assertEqual(revocation.cutoff, self.core.hub.unix_time())

    def test_revoking_user_spares_later_tokens(self):
        thief = self.guest("ann", token="t1")
        old = self.identify(msgspec.defstruct("H", [("user", str, "ann"), ("realm", str, ""), ("token", str, "t0")])())
        self.core.pass_time(5)

        self.assertEqual(self.ask(operations.REVOKE_TOKEN, RevokeToken(user="ann")).sessions, 1)
        self.assertEqual(thief.goodbye().reason, kinds.REVOKED)
        self.assertRaises(Unauthenticated, self.revocations.check, old)
        self.assertRaises(Unauthenticated, self.open_revocations().check, old)
        self.core.pass_time(1)
        self.guest("ann", token="t2")

    def test_whole_token_is_refused_and_not_logged(self):
        token = "eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiJhbm4ifQ.c2ln"
        with capturedLogs() as events:
            message = self.rejection(errors.BadBody, operations.REVOKE_TOKEN, RevokeToken(token=token))

        self.assertIn("jti", message)
        self.assertEqual(len(self.revocations), 0)
        self.assertNotIn(token, formatEvent(events[-1]))

    def test_revocation_needs_exactly_one_target(self):
        self.rejection(errors.BadBody, operations.REVOKE_TOKEN, RevokeToken())
        self.rejection(errors.BadBody, operations.REVOKE_TOKEN, RevokeToken(token="a", user="b"))

    def test_revocations_are_limited_and_expire(self):
        now = int(self.core.hub.unix_time())
        for name in "abc":
            self.ask(operations.REVOKE_TOKEN, RevokeToken(token=name, expires_at=now + 10))
        message = self.rejection(LimitExceeded, operations.REVOKE_TOKEN, RevokeToken(token="d"))
        self.assertIn("auth.revocations_max", message)

        self.core.pass_time(11)
        self.ask(operations.REVOKE_TOKEN, RevokeToken(token="d"))
        self.assertEqual((len(self.revocations), len(self.open_revocations())), (1, 1))
        self.assertEqual(len((self.folder / FILE).read_text().split()), 1)

    def test_invalid_lines_in_revocation_file_are_skipped(self):
        good = msgspec.json.encode(Revocation(realm="default", token="t"))
        (self.folder / FILE).write_bytes(good + b"\n\xff\n{}\n" + good[:9])
        with capturedLogs() as events:
            revocations = self.open_revocations()
        self.assertEqual(len(revocations), 1)
        self.assertIn(f"{FILE}:2: ", formatEvent(events[0]))
        self.assertEqual((self.folder / FILE).read_bytes(), encode_lines([Revocation(realm="default", token="t")]))

        (self.folder / FILE).unlink()
        (self.folder / FILE).mkdir()
        self.assertRaises(ConfigError, self.open_revocations)
        revocations.apply(Revocation(realm="default", token="u"))
        failed = Deferred.fromCoroutine(revocations.save())
        self.assertIn("revoked until the node stops", self.failureResultOf(failed, Unavailable).getErrorMessage())


class DeskTests(OperationsCase):
    def test_operation_needs_its_permission(self):
        reader = Caller(name="key", permissions=frozenset(("read",)))
        self.ask(operations.LIST_SESSIONS, ListSessions(), reader)
        message = self.rejection(errors.Denied, operations.END_SESSIONS, EndSessions(user="a"), reader)
        self.assertIn("relay key api NAME --role operate", message)

    def test_only_changes_are_logged(self):
        with capturedLogs() as events:
            self.ask(operations.LIST_SESSIONS, ListSessions())
            self.ask(operations.END_SESSIONS, EndSessions(user="ann"), Caller(name="key ops", address="192.0.2.7"))
            self.rejection(errors.BadBody, operations.END_SESSIONS, EndSessions())
        self.assertEqual(
            [formatEvent(event) for event in events],
            [
                'key ops from 192.0.2.7: session.end {"user":"ann"}: done',
                "test from this machine: session.end {}: bad_body: select sessions with a filter, or set everybody",
            ],
        )

    def test_node_code_runs_operations_by_name(self):
        self.guest("ann")
        node = NodeApi(self.core.hub, self.core.router, self.core.sessions, self.dispatcher.execute_by_name)
        self.assertEqual(self.successResultOf(node.operate("session.end", {"user": "ann"})).sessions, 1)
        self.assertEqual(self.core.hub.sessions, {}, "also when nobody waits for it")
        for name, request, error in (("x.y", {}, errors.NotFound), ("session.end", {"user": 5}, errors.BadBody)):
            self.failureResultOf(Deferred.fromCoroutine(self.dispatcher.execute_by_name(name, request)), error)


class ProcedureTests(OperationsCase):
    def setUp(self) -> None:
        super().setUp()
        application = Application(FakeNode(), Handlers(), self.core.clock, self.core.hub.metrics)
        add_procedures(application, self.dispatcher, ApiKeySessions(self.core.hub.config.api))
        self.core.hub.local_providers.update(application.providers())
        self.guard = self.core.hub.system_procedure_guards[PREFIX] = SystemProcedureGuard(PREFIX, False)

    def call_with_permissions(self, permit: Permit, name: str) -> Message:
        self.core.permit = permit
        guest = self.guest("ops")
        guest.peer.transport = "tcp"
        return guest.reply_to(guest.send(kinds.PULL, f"{PREFIX}.{name}", {}))

    def test_admin_permission_must_be_explicit(self):
        """The pattern ``**`` does not cover ``$admin``."""
        self.guest("eve", realm="elsewhere")
        for pattern, name in (("**", "session.list"), ("$admin.session.list", "session.end")):
            answer = self.call_with_permissions(Permit(call=(pattern,)), name)
            self.assertEqual(answer.get(kinds.ERROR_CODE), errors.Denied.code)
        for pattern in ("$admin.**", "$admin.session.list"):
            answer = self.call_with_permissions(Permit(call=(pattern,)), "session.list")
            page = msgspec.json.decode(answer.body, type=SessionPage)
            self.assertEqual({session.user for session in page.sessions}, {"ops"})

    def test_local_client_is_admin_while_anonymous_is_allowed(self):
        self.guard.allows_local = True
        self.assertEqual(self.call_with_permissions(Permit(call=("**",)), "session.list").kind, kinds.REPLY)
        self.assertEqual(self.call_with_permissions(Permit(call=("room.**",)), "session.list").kind, kinds.ERROR)
