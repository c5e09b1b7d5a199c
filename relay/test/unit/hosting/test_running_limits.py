"""Neither clients nor plugins can fill a limit that the node, or another plugin, needs."""

import contextlib

import attrs
from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.task import deferLater

from relay import errors, hooks
from relay.app import route
from relay.app.application import RESERVED_CALLS
from relay.client.coordination.leases import LeaseLost
from relay.config.auth import Permit
from relay.core.permissions import Permissions
from relay.hosting.limits import REPORT_S
from relay.node.core import CoreService
from relay.test.support.fixtures.in_process import InProcessCase

RUNNING_MAX = 3
CONNECTIONS_MAX = RESERVED_CALLS + 4


@route("")
class Orders:
    def __init__(self):
        self.gates = []

    def _hang(self):
        self.gates.append(Deferred())
        return self.gates[-1]

    def slow(self):
        return self._hang()

    def quick(self):
        return "done"


class Plugin:
    def __init__(self, name, **attributes):
        self.name = name
        vars(self).update(attributes)


class LimitCase(InProcessCase):
    def problems(self):
        return [problem.message for problem in self.service.parts[CoreService].problems()]


class HandlerLimitTests(LimitCase):
    def setUp(self):
        self.orders = Orders()
        self.start(
            Plugin("shop", routes=lambda: [self.orders]),
            handlers={"discover": False, "running_max": RUNNING_MAX},
            limits={"connections_max": CONNECTIONS_MAX},
            store={"kind": "memory"},
        )
        self.client = self.connect()

    def fill_handlers(self):
        for _ in range(RUNNING_MAX):
            ensureDeferred(self.client.call("slow")).addErrback(lambda failure: failure.trap(errors.RelayError))
        self.wait_until(lambda: len(self.orders.gates) == RUNNING_MAX)

    def watch(self, client, count=1):
        for _ in range(count):
            replies = client.call_stream("$config.watch", {"name": "prices"})
            self.addCleanup(replies.cancel)
            self.wait(anext(replies))

    def test_full_handlers_refuse_only_other_handlers(self):
        self.fill_handlers()
        self.assertRaises(errors.Unavailable, self.wait, self.client.call("quick"))
        lease = self.wait(self.client.call("$raft.lease_grant", {"ttl_s": 60})).value["lease"]
        self.wait(self.client.call("$raft.lease_keep", {"leases": [lease]}))
        self.wait(self.client.call("$admin.node.show", {}))

    def test_full_limit_is_a_problem_that_names_the_handler(self):
        self.fill_handlers()
        expected = "3 handlers are running, the limit (handlers.running_max), so more are refused; 3 of them are slow"
        self.assertEqual(self.problems(), [expected])

    def test_problem_outlasts_a_refusal_for_a_while(self):
        self.fill_handlers()
        self.assertRaises(errors.Unavailable, self.wait, self.client.call("quick"))
        self.orders.gates[0].callback(None)
        self.assertEqual(len(self.problems()), 1)
        self.clock.advance(REPORT_S)
        self.assertEqual(self.problems(), [])

    def test_watches_are_not_running_handlers(self):
        self.watch(self.client, CONNECTIONS_MAX)
        self.assertEqual(self.wait(self.client.call("quick")).value, "done")

    def test_watches_are_limited_to_one_for_each_connection(self):
        self.watch(self.client, CONNECTIONS_MAX)
        error = self.assertRaises(errors.Unavailable, self.watch, self.client)
        self.assertIn("calls to $config.watch are running, the limit (limits.connections_max)", str(error))

    def test_reload_raises_the_limit_on_watches(self):
        self.watch(self.client, CONNECTIONS_MAX)
        self.reload(limits={"connections_max": CONNECTIONS_MAX + 1})
        self.watch(self.client)
        self.assertRaises(errors.Unavailable, self.watch, self.client)

    def test_client_that_has_filled_a_built_in_procedure_does_not_lock_out_another(self):
        self.watch(self.client, CONNECTIONS_MAX)
        other = self.connect()
        self.watch(other, RESERVED_CALLS)
        self.assertRaises(errors.Unavailable, self.watch, other)


class HookLimitTests(LimitCase):
    def setUp(self):
        self.patch(hooks, "BACKGROUND_MAX", 2)
        self.ended = []
        slow = Plugin("slow", session_started=lambda session: Deferred(), session_ended=self.note("slow"))
        self.start(slow, Plugin("audit", session_started=self.note("started"), session_ended=self.note("audit")))
        for _ in range(3):
            self.wait(self.connect_outside().close())

    def note(self, name):
        return lambda *args: self.ended.append(name)

    def test_slow_hook_drops_no_other_hook(self):
        self.assertEqual(self.ended, ["started", "slow", "audit"] * 3)

    def test_dropped_hook_is_a_problem(self):
        expected = "2 calls of the hook slow.session_started are running, the limit, so more are refused"
        self.assertEqual(self.problems(), [expected])


class LostLockTests(LimitCase):
    def test_block_that_goes_on_without_its_lock_is_a_problem(self):
        self.start(store={"kind": "memory"})
        client = self.connect()
        lease = client.lock("report")
        should_end = []

        async def hold():
            async with lease:
                while not should_end:
                    with contextlib.suppress(BaseException):
                        await deferLater(self.clock, 0.1)

        holding = ensureDeferred(hold())
        self.wait_until(lambda: lease.held)
        self.wait(client.call("$raft.lease_revoke", {"lease": lease.id}))
        self.wait_until(self.problems)
        self.assertIn("has lost its lock or lease, but ignores the cancellation", self.problems()[0])

        should_end.append(True)
        self.assertRaises(LeaseLost, self.wait, holding)
        self.assertEqual((self.problems(), len(self.flushLoggedErrors(LeaseLost))), ([], 1))


class ClientLimitTests(LimitCase):
    def setUp(self):
        self.orders = Orders()
        self.start(
            Plugin("shop", routes=lambda: [self.orders]), handlers={"discover": False, "running_per_client_max": 2}
        )

    def fill(self, client):
        for _ in range(2):
            ensureDeferred(client.call("slow")).addErrback(lambda failure: failure.trap(errors.RelayError))
        self.wait_until(lambda: len(self.orders.gates) == 2)

    def test_user_is_refused_in_all_sessions(self):
        self.fill(self.connect(user="ann"))
        error = self.assertRaises(errors.Unavailable, self.wait, self.connect(user="ann").call("quick"))
        self.assertIn("handlers.running_per_client_max", str(error))

    def test_other_clients_are_served(self):
        self.fill(self.connect(user="ann"))
        for other in ({"user": "bob"}, {"user": "ann", "realm": "other"}):
            self.assertEqual(self.wait(self.connect(**other).call("quick")).value, "done")
        self.assertEqual(self.problems(), [])

    def test_sessions_without_a_user_are_counted_separately(self):
        first, second = self.connect_outside(), self.connect_outside()
        self.fill(first)
        self.assertRaises(errors.Unavailable, self.wait, first.call("quick"))
        self.assertEqual(self.wait(second.call("quick")).value, "done")

    def connect_and_bind(self, user, may_bind=()):
        """Log in as Ann, and then bind the session to ``user``."""
        client = self.connect_outside()
        session = self.session_of(client)
        permissions = Permissions(Permit(call=("**",), bind=may_bind), "ann")
        identity = attrs.evolve(session.identity, user="ann", permissions=permissions)
        self.service.parts[CoreService].sessions.replace_identity(session, identity)
        self.wait(client.bind(user=user))
        return client

    def test_dropping_the_user_makes_no_room(self):
        self.fill(self.connect(user="ann"))
        self.assertRaises(errors.Unavailable, self.wait, self.connect_and_bind("", ("{user}",)).call("quick"))

    def test_gateway_has_a_share_for_each_user_and_unbound_session(self):
        self.fill(self.connect(user="ann"))
        for user in ("bob", ""):
            self.assertEqual(self.wait(self.connect_and_bind(user, may_bind=("*",)).call("quick")).value, "done")

    def test_user_is_served_again_when_a_handler_ends(self):
        client = self.connect(user="ann")
        self.fill(client)
        self.orders.gates[0].callback(None)
        self.assertEqual(self.wait(client.call("quick")).value, "done")
