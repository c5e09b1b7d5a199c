"""What ``user_budget`` charges, to whom, and when it recovers."""

import re
from functools import partial

import attrs
from msgspec import structs

from relay.config import Config
from relay.config.queues import PushRule
from relay.core.budgets import budgets, refusals
from relay.core.budgets.storage import HOUR_S, RECOVERY_S
from relay.core.overload import REPORT_S
from relay.errors import LimitExceeded
from relay.test.support.clusters.migration import RaceTestCase
from relay.test.support.fixtures.budgets import BudgetCase, with_budget
from relay.test.support.fixtures.core import FakeClient
from relay.test.support.fixtures.queue import QueueCore
from relay.test.support.fixtures.views import Viewer
from relay.wire import kinds
from relay.wire.handshake import SubscribeOptions
from relay.wire.names import GROUP_PREFIX

BYTES = "user_budget.bytes_per_hour_max"
NAMES = "user_budget.names_per_hour_max"


def wait_s_in(refusal):
    return int(re.search(r"try again in (\d+) s", refusal)[1])


class ByteTests(BudgetCase):
    """Eve has used more than half of her bytes."""

    def setUp(self):
        self.start(Config(pushes=(PushRule(pattern="mail", inbox="away"),)), bytes_per_hour_max=10_000)
        self.assertEqual(self.publish(self.eve, size=6000), "")

    def test_refused_publication_is_not_delivered(self):
        self.ann.send(kinds.SUBSCRIBE, "kept.a")
        self.assertIn(BYTES, self.publish(self.eve, size=6000))
        self.assertEqual(self.ann.receive(kinds.EVENT), [])

    def test_refusal_is_temporary(self):
        self.publish(self.eve, size=6000)
        self.assertTrue(self.eve.reply_to(self.eve.seq).get(kinds.TEMPORARY))

    def test_refusal_says_when_to_try_again(self):
        self.core.clock.advance(wait_s_in(self.publish(self.eve, size=6000)) - 2)
        self.assertIn(BYTES, self.publish(self.eve, size=6000))
        self.core.clock.advance(2)
        self.assertEqual(self.publish(self.eve, size=6000), "")

    def test_message_that_can_never_fit_is_refused_for_good(self):
        self.assertIn("send a smaller one", self.publish(self.ann, size=10_000))
        self.assertFalse(self.ann.reply_to(self.ann.seq).get(kinds.TEMPORARY))

    def test_inboxes_are_charged(self):
        self.assertIn(BYTES, self.push(self.eve, size=6000))

    def test_push_that_a_rule_stores_is_charged(self):
        self.assertIn(BYTES, self.request(self.eve, kinds.PUSH, "mail", b"x" * 6000, user="bob"))

    def test_jobs_are_charged(self):
        self.assertIn(BYTES, self.enqueue(self.eve, size=6000))

    def test_last_values_are_charged(self):
        self.assertIn(BYTES, self.publish(self.eve, "motto", 6000))

    def test_metadata_is_charged(self):
        for send in (self.publish, self.push):
            self.assertIn(BYTES, send(self.eve, metadata={"padding": "x" * 6000}))

    def test_empty_messages_are_charged(self):
        answers = [self.publish(self.eve, size=0) for _ in range(30)]
        self.assertIn(BYTES, answers[-1])

    def test_unstored_messages_are_free(self):
        self.assertEqual(self.publish(self.eve, "typing", 6000), "")
        self.assertEqual(self.request(self.eve, kinds.PUSH, "mail", b"x" * 6000, user="ann"), "")

    def test_buffered_push_is_charged_once(self):
        self.core = QueueCore(config=self.core.config, later=True)
        eve = self.connect("eve")
        self.push(eve, size=6000)
        for _ in range(2):
            self.core.later.advance()
            self.core.turn()
        self.assertEqual(eve.reply_to(eve.seq).kind, kinds.REPLY)

    def test_reload_raises_the_limit_at_once(self):
        self.core.hub.reconfigure(with_budget(bytes_per_hour_max=20_000))
        self.assertEqual(self.publish(self.eve, size=6000), "")

    def test_other_reloads_renew_nothing(self):
        self.core.hub.reconfigure(with_budget(bytes_per_hour_max=10_000, calls_max=5))
        self.assertIn(BYTES, self.publish(self.eve, size=6000))

    def test_wills_may_overdraw_by_one_hour(self):
        self.ann.send(kinds.SUBSCRIBE, "kept.a")
        for _ in range(5):
            eve = self.connect("eve")
            eve.send(kinds.WILL, "kept.a", b"x" * 6000)
            eve.disconnect()
        self.assertEqual(len(self.ann.receive(kinds.EVENT)), 2)
        self.assertEqual(self.core.hub.losses.counts["forbidden"], 3)

    def test_idempotency_key_is_charged(self):
        self.start(bytes_per_hour_max=300)
        self.assertIn("user_budget.bytes_per_hour_max", self.publish(self.eve, idempotency_key="k" * 255))
        self.assertEqual(self.publish(self.eve), "")


class NameTests(BudgetCase):
    """Eve has used the only name that she may."""

    def setUp(self):
        self.start(names_per_hour_max=1)
        self.assertEqual(self.publish(self.eve), "")

    def connect_guest(self, address, name=""):
        self.core.identify = lambda *login: attrs.evolve(self.core._identify(*login), source="anonymous:remote:web")
        guest = FakeClient(self.core, address)
        guest.hello(user=name)
        return guest

    def test_same_name_is_free(self):
        self.assertEqual(self.publish(self.eve), "")

    def test_channels_inboxes_and_queues_share_the_limit(self):
        for send in (self.publish, self.push, self.enqueue):
            self.assertIn(NAMES, send(self.eve, "kept.b"))

    def test_name_counts_for_an_hour(self):
        self.core.clock.advance(600)
        self.assertEqual(wait_s_in(self.push(self.eve)), HOUR_S - 600)
        self.core.clock.advance(HOUR_S - 600)
        self.assertEqual(self.push(self.eve), "")
        self.assertIn(NAMES, self.publish(self.eve))

    def test_wills_may_use_as_many_names_again(self):
        self.ann.send(kinds.SUBSCRIBE, "kept.*")
        for channel in ("kept.b", "kept.c"):
            eve = self.connect("eve")
            eve.send(kinds.WILL, channel, b"gone")
            eve.disconnect()
        self.assertEqual([event.name for event in self.ann.receive(kinds.EVENT)], ["kept.b"])

    def test_other_users_are_not_affected(self):
        self.assertEqual(self.push(self.ann), "")

    def test_namesake_in_another_realm_is_not_affected(self):
        self.assertEqual(self.push(self.core.connect("eve", realm="acme")), "")

    def test_budget_outlives_the_session(self):
        self.eve.disconnect()
        self.budgets.expire(self.core.now + HOUR_S - 1)
        self.assertIn(NAMES, self.push(self.connect("eve")))

    def test_bind_keeps_the_budget(self):
        for user in ("", "bob"):
            eve = self.connect("eve", bind=("eve", "bob"))
            self.assertEqual(self.request(eve, kinds.BIND, "", {"user": user}), "")
            self.assertIn(NAMES, self.push(eve))

    def test_guests_are_counted_by_network_whatever_name_they_claim(self):
        self.assertEqual(self.publish(self.connect_guest("2001:db8::1", "one")), "")
        self.assertIn(NAMES, self.push(self.connect_guest("2001:db8::2", "two")))
        self.assertEqual(self.push(self.connect_guest("2001:db8:1::1", "eve")), "")

    def test_unmetered_exempts_only_its_names(self):
        eve = self.connect("eve", unmetered=("kept.{user}", "jobs", "bob"))
        self.assertEqual([self.publish(eve, "kept.eve"), self.enqueue(eve), self.push(eve)], [""] * 3)
        self.assertIn(NAMES, self.publish(eve, "kept.ann"))

    def test_unmetered_allows_nothing(self):
        self.assertIn("no permission", self.publish(self.connect("eve", publish=(), unmetered=("**",))))

    def test_reload_meters_open_sessions(self):
        self.core.hub.reconfigure(structs.replace(self.core.config, user_budget=None))
        eve = self.connect("eve")
        self.assertEqual(self.push(eve), "")
        self.core.hub.reconfigure(self.core.config)
        self.assertIn(NAMES, self.push(eve))

    def test_session_that_loses_unmetered_is_metered(self):
        eve = self.connect("eve", unmetered=("**",))
        self.core.sessions.replace_identity(eve.connection.session, self.eve.connection.session.identity)
        self.assertIn(NAMES, self.push(eve))

    def test_table_of_users_is_bounded(self):
        self.budgets._storage.size_max = 1
        self.publish(self.ann)
        self.assertEqual(self.push(self.eve), "")

    def test_nothing_remains_of_users_who_have_left(self):
        self.request(self.eve, kinds.PULL, "slow", user="ann")
        self.eve.disconnect()
        self.ann.disconnect()
        self.budgets.expire(self.core.now + RECOVERY_S)
        self.assertEqual([self.budgets._storage, self.budgets._sessions, self.budgets._calls], [{}] * 3)


class RetainingTests(BudgetCase):
    def setUp(self):
        self.start()

    def retain(self, client, channel, size=1):
        return self.publish(client, channel, size, flags=kinds.RETAINED)

    def test_chosen_name_is_refused(self):
        for channel in ("status.eve", "kept.eve"):
            self.assertIn("without a wildcard", self.retain(self.eve, channel))

    def test_chosen_name_is_refused_if_its_rule_retains(self):
        for channel in ("state.eve", "log.eve"):
            self.assertIn("without a wildcard", self.publish(self.eve, channel))

    def test_name_that_the_permission_fixes_is_allowed(self):
        eve = self.connect("eve", publish=("status.{user}", "topic"))
        self.assertEqual([self.retain(eve, "status.eve"), self.retain(eve, "topic")], ["", ""])

    def test_name_that_a_rule_fixes_is_allowed(self):
        self.assertEqual(self.publish(self.eve, "motto"), "")

    def test_unmetered_name_is_allowed(self):
        self.assertEqual(self.retain(self.connect("eve", unmetered=("status.*",)), "status.one"), "")

    def test_value_can_be_deleted(self):
        self.assertEqual(self.retain(self.eve, "status.eve", size=0), "")

    def test_empty_value_in_a_history_is_refused(self):
        """A history keeps it, like any other."""
        self.assertIn("without a wildcard", self.retain(self.eve, "kept.eve", size=0))

    def test_will_is_refused_when_it_is_set(self):
        self.assertIn("without a wildcard", self.request(self.eve, kinds.WILL, "state.eve", b"gone"))


class CallTests(BudgetCase):
    def setUp(self):
        self.start(calls_max=2, call_bytes_max=1000)
        self.service.send(kinds.REGISTER, "slow")

    def call(self, client, size=1, **fields):
        return self.request(client, kinds.PULL, "slow", b"x" * size, **fields)

    def use_all_calls(self):
        self.assertEqual([self.call(self.eve), self.call(self.eve)], ["", ""])

    def test_sessions_share_the_limit(self):
        self.use_all_calls()
        self.assertIn("user_budget.calls_max", self.call(self.connect("eve")))
        self.assertEqual(len(self.service.receive(kinds.PULL)), 2)

    def test_other_users_are_not_affected(self):
        self.use_all_calls()
        self.assertEqual(self.call(self.ann), "")

    def test_answer_frees_a_call(self):
        self.use_all_calls()
        self.service.send(kinds.REPLY, seq=self.service.receive(kinds.PULL)[1].seq)
        self.assertEqual(self.call(self.eve), "")
        self.assertIn("user_budget.calls_max", self.call(self.eve))

    def test_end_of_a_session_frees_its_calls(self):
        self.use_all_calls()
        other = self.connect("eve")
        self.eve.disconnect()
        self.assertEqual(self.call(other), "")

    def test_one_call_may_exceed_the_size(self):
        self.assertEqual(self.call(self.eve, 5000), "")
        self.assertIn("user_budget.call_bytes_max", self.call(self.eve))

    def test_reused_seq_counts_once(self):
        for _ in range(2):
            self.call(self.eve, 400, seq=77)
            self.service.send(kinds.REPLY, seq=self.service.receive(kinds.PULL)[0].seq)
        self.assertEqual([self.call(self.eve, 400), self.call(self.eve, 400)], ["", ""])

    def test_unmetered_procedure_is_exempt(self):
        self.use_all_calls()
        self.assertEqual(self.call(self.connect("eve", unmetered=("slow",))), "")

    def test_call_to_a_user_counts_whatever_its_name(self):
        self.use_all_calls()
        self.assertIn("user_budget.calls_max", self.call(self.connect("eve", unmetered=("slow",)), user="service"))


class SessionTests(BudgetCase):
    """Eve has both of her sessions."""

    def setUp(self):
        self.start(sessions_max=2)
        self.core.connect("eve", device="phone")

    def log_in(self, user, address="", **hello):
        client = FakeClient(self.core, address)
        client.send(kinds.HELLO, "", {"user": user, **hello}, seq=0)
        return "" if client.peer.closed is None else str(client.goodbye())

    def test_further_session_is_refused(self):
        self.assertIn("user_budget.sessions_max", self.log_in("eve"))

    def test_ended_session_makes_room(self):
        self.eve.disconnect()
        self.assertEqual(self.log_in("eve"), "")

    def test_device_replaces_its_session(self):
        self.assertEqual(self.log_in("eve", device="phone"), "")

    def test_session_that_holds_only_wills_does_not_count(self):
        self.eve.connection.session.holds_only_wills = True
        self.assertEqual(self.log_in("eve"), "")

    def test_dropping_the_user_makes_no_room(self):
        self.request(self.eve, kinds.BIND, "", {"user": ""})
        self.assertIn("user_budget.sessions_max", self.log_in("eve"))

    def test_other_session_cannot_become_the_user(self):
        identity = self.eve.connection.session.identity
        self.assertRaises(LimitExceeded, self.core.sessions.replace_identity, self.ann.connection.session, identity)

    def test_replacing_a_session_of_another_budget_makes_no_room(self):
        self.core.sessions.bind(self.core.connect("bob", device="tablet").connection.session, "eve")
        self.assertIn("user_budget.sessions_max", self.log_in("eve", device="tablet"))

    def test_guest_makes_no_room_by_resuming_from_another_address(self):
        for _ in range(2):
            welcome = FakeClient(self.core, "192.0.2.1").hello(features=["resume"])
        position = {"session": welcome.session, "secret": welcome.secret, "received": 0}
        self.assertTrue(FakeClient(self.core, "192.0.2.2").hello(features=["resume"], resume=position).resumed)
        self.assertIn("user_budget.sessions_max", self.log_in("", "192.0.2.1"))

    def test_service_has_no_limit(self):
        self.connect("service", unmetered=("**",))
        self.assertEqual(self.log_in("service"), "")


class ReportTests(BudgetCase):
    def setUp(self):
        self.start(bytes_per_hour_max=1)
        for client in (self.ann, self.eve, self.eve):
            self.publish(client)

    def named_users(self):
        return [re.findall(r"user '(\w+)'", problem.message) for problem in self.budgets.refusals.problems()]

    def test_most_refused_user_comes_first(self):
        self.assertEqual(self.named_users(), [["eve", "ann"]])

    def test_public_form_names_nobody(self):
        (problem,) = self.budgets.refusals.problems()
        self.assertEqual(problem.describe_publicly()["message"], "requests are refused because they exceed user_budget")

    def test_problem_ends(self):
        self.budgets.expire(self.core.now + REPORT_S)
        self.assertEqual(self.named_users(), [])

    def test_table_is_bounded(self):
        self.patch(refusals, "USERS_MAX", 2)
        self.publish(self.connect("bob"))
        self.assertEqual(self.named_users(), [["eve", "bob"]])


class MigrationTests(RaceTestCase):
    config = with_budget(sessions_max=1)

    def test_session_counts_only_on_its_current_node(self):
        owner = budgets.BudgetOwner("default", "ann")
        for old_node, new_node in ((1, 2), (2, 1)):
            self.assertTrue(self.ann.migrate_to(new_node).resumed)
            self.all.settle(5)
            self.all.cores[old_node].hub.budgets.check_session_count(owner)
            self.assertRaises(LimitExceeded, self.all.cores[new_node].hub.budgets.check_session_count, owner)

    def test_session_is_metered_before_its_client_is_attached(self):
        """If the client is lost meanwhile, the new node publishes its will."""
        owners = []
        tokens = self.all.cores[2].sessions.tokens
        self.patch(tokens, "watch", lambda session: owners.append((session.peer, session.budget_owner)))
        self.ann.migrate_to(2)
        self.assertEqual(owners[0], (None, budgets.BudgetOwner("default", "ann")))


class PatternTests(BudgetCase):
    """Eve's first session has both of her patterns."""

    def setUp(self):
        self.start(patterns_max=2)
        self.subscribe(self.eve, "a.*")
        self.subscribe(self.eve, "b.*")
        self.second = self.connect("eve")

    def subscribe(self, client, name):
        return self.request(client, kinds.SUBSCRIBE, name)

    def test_pattern_of_another_session_is_refused(self):
        self.assertIn("user_budget.patterns_max", self.subscribe(self.second, "a.*"))

    def test_view_takes_the_place_of_a_pattern(self):
        self.request(self.eve, kinds.UNSUBSCRIBE, "a.*")
        self.assertEqual([Viewer(self.second, "c.*", number).open() for number in (1, 2)], ["ok", "limit"])
        self.assertIn("user_budget.patterns_max", self.subscribe(self.eve, "a.*"))

    def test_channel_is_not_refused(self):
        self.assertEqual(self.subscribe(self.second, "a.b"), "")

    def test_subscription_can_be_renewed(self):
        self.assertEqual(self.subscribe(self.eve, "a.*"), "")

    def test_other_user_is_not_refused(self):
        self.assertEqual(self.subscribe(self.ann, "a.*"), "")

    def test_service_is_exempt(self):
        self.assertEqual([self.subscribe(self.service, f"{number}.*") for number in range(3)], [""] * 3)

    def test_group_takes_the_place_of_a_pattern(self):
        self.request(self.eve, kinds.UNSUBSCRIBE, "a.*")
        self.assertEqual(self.subscribe(self.second, f"{GROUP_PREFIX}one.a"), "")
        self.assertIn("user_budget.patterns_max", self.subscribe(self.second, f"{GROUP_PREFIX}two.a"))

    def test_each_prefix_counts_until_it_is_removed(self):
        channels = self.core.router.channels
        session = self.ann.connection.session
        subscribe = partial(channels.subscribe, session, "a.**", SubscribeOptions())
        for removed_prefix in ("a.y", None, None):
            subscribe(prefix="a.x")
            subscribe(prefix="a.y")
            self.assertRaises(LimitExceeded, subscribe, prefix="a.z")
            if removed_prefix:
                channels.revoke(session, "a.**", LimitExceeded("revoked"), removed_prefix)
            else:
                channels.leave(session, "a.**")
