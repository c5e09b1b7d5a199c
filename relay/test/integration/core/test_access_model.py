"""Compares a running node with the model of access. ``relay.test.campaigns.access`` searches further."""

import sys
from functools import partial
from itertools import product

from relay.test.support.access.clients import MqttClient, RelayClient
from relay.test.support.access.comparison import run
from relay.test.support.access.connect_proxy import ProxyMachine, ProxyNodes
from relay.test.support.access.machine import MAIN_PROTOCOLS, AccessMachine, OperatorMachine, RestartMachine
from relay.test.support.access.memberships import MembershipMachine, MembershipNodes
from relay.test.support.access.model import QUEUE, Configuration, Credential, Model, Policy
from relay.test.support.access.model_case import ModelCase
from relay.test.support.access.nodes import ChannelNodes
from relay.test.support.access.strategies import (
    MIXED_HOOKS,
    NO_HOOKS,
    PERMISSION_HOLDERS,
    PLUGIN_HOOKS,
    USER_DENIAL,
    WIDE_HOOKS,
)

PLAIN_POLICY = Policy(
    admits_guests=False,
    proof="secret",
    methods=None,
    refused_user="eve",
    approval={},
    roles={},
    authorized_roles=(),
    role_claim="api_role",
)


class AccessModelTests(ModelCase):
    create_nodes = ChannelNodes

    def machine_with(self, permissions):
        """Return a machine whose nodes accept tokens, and have these permissions for every kind of login."""
        machine = AccessMachine(self.search, NO_HOOKS)
        self.addCleanup(machine.teardown)
        configuration = Configuration(("jwt",), dict.fromkeys(PERMISSION_HOLDERS, permissions))
        machine.use_model(Model(configuration, NO_HOOKS, PLAIN_POLICY))
        return machine

    def test_without_hooks(self):
        run(AccessMachine, self.search, NO_HOOKS, seed=2, examples=10, steps=25)
        self.assert_exercised("login with token", "subscribe", "publish")

    def test_with_hooks(self):
        run(AccessMachine, self.search, WIDE_HOOKS, seed=1, examples=20, steps=25)
        self.assertIn(("batch", "published"), self.search.counts)
        self.assert_exercised("publish with an empty budget", "enqueue")
        self.assert_exercised("login with token", "subscribe", "publish")

    def test_with_plugins_that_guard_channels(self):
        for hooks in (PLUGIN_HOOKS, MIXED_HOOKS):
            run(AccessMachine, self.search, hooks, seed=1, examples=5, steps=25)
        self.assert_exercised("subscribe", "history", "presence", "last_values")

    def test_views(self):
        """A short search seldom changes the rights of a session with views, so this takes each way to do so."""
        everything = {"subscribe": ["**"], "bind": ["bob"]}
        configuration = Configuration(("jwt",), dict.fromkeys(PERMISSION_HOLDERS, everything))
        machine = AccessMachine(self.search, MIXED_HOOKS)
        self.addCleanup(machine.teardown)
        machine.use_model(Model(configuration, MIXED_HOOKS, PLAIN_POLICY))
        narrow = {"subscribe": ["room.*", "user.*"], "deny": {"subscribe": ["room.staff"]}}
        for change in (
            partial(machine.refresh, -1, narrow, {}),
            partial(machine.bind, -1, Credential("token", "eve")),
            partial(machine.bind_name, -1, "bob"),
            partial(machine.revoke_token, 0),
            partial(machine.log_out, "default", "ann"),
            partial(machine.reload, {"permissions": dict.fromkeys(PERMISSION_HOLDERS, narrow)}),
        ):
            machine.start_session(RelayClient, machine.issue(Credential("token", "ann")), 0, ())
            machine.open_views(number=-1, channel="news", changes={})
            change()
            machine.clients_get_exactly_what_they_may_read()
        self.assert_exercised("view", "continue view")

    def test_pushes_to_procedures(self):
        """A short search seldom has each combination of the two permissions, so this takes them all."""
        machine = self.machine_with({})
        for push, call in product(([], ["**"]), ([], ["**"])):
            token = machine.issue(Credential("token", "ann", permissions={"push": push, "call": call}))
            machine.start_session(RelayClient, token, 0, ())
            machine.push_to_procedure(-1)
        self.assert_exercised("push to procedure")

    def test_dropping_the_user(self):
        """A short search seldom reaches a refusal, so this takes each combination that decides."""
        machine = self.machine_with({})
        for bind, deny in product((["bob"], ["{user}"]), ({}, {"deny": USER_DENIAL})):
            token = Credential("token", "ann", permissions={"subscribe": ["**"], "bind": bind, **deny})
            machine.start_session(RelayClient, machine.issue(token), 0, ())
            machine.bind_name(number=-1, user="")
        machine.clients_get_exactly_what_they_may_read()
        self.assert_exercised("empty bind", "subscribe")

    def test_queues(self):
        """Only ``enqueue`` allows a queue, whether the permissions are configured or the token's own."""
        machine = self.machine_with({"push": ["**"]})
        for own in (None, {"push": ["**"]}, {"enqueue": [QUEUE]}):
            machine.start_session(RelayClient, machine.issue(Credential("token", "ann", permissions=own)), 0, ())
            machine.enqueue(-1)
        self.assert_exercised("enqueue")

    def test_issuer_with_only_a_key(self):
        """Its tokens must expire, and allow only what they list."""
        machine = self.machine_with({})
        machine.reload({"permissions": machine.model.configuration.permissions | {"jwt": None}})
        for own, is_endless in product((None, {"subscribe": ["**"]}), (False, True)):
            token = machine.issue(Credential("token", "ann", permissions=own, is_endless=is_endless))
            machine.start_session(RelayClient, token, 0, ["news"])
        machine.clients_get_exactly_what_they_may_read()
        self.assert_exercised("login with token", "subscribe")

    def test_subscription_of_one_session(self):
        """It reaches no other session of the user, and ends when the session gets another user."""
        configuration = Configuration(("jwt",), {holder: {} for holder in PERMISSION_HOLDERS})
        machine = OperatorMachine(self.search, NO_HOOKS)
        self.addCleanup(machine.teardown)
        machine.use_model(Model(configuration, NO_HOOKS, PLAIN_POLICY))
        machine.subscribe_one_session(number=0, channel="news", node=0)
        machine.clients_get_exactly_what_they_may_read()
        machine.bind(number=0, token=Credential("token", "bob"))
        machine.clients_get_exactly_what_they_may_read()
        self.assertEqual(self.search.counts["message", "delivered"], 1)

    def test_token_for_one_session(self):
        configuration = Configuration(("jwt",), {holder: {} for holder in PERMISSION_HOLDERS})
        machine = OperatorMachine(self.search, NO_HOOKS)
        self.addCleanup(machine.teardown)
        machine.use_model(Model(configuration, NO_HOOKS, PLAIN_POLICY))
        for protocol in MAIN_PROTOCOLS:
            machine.subscribe_with_token_for_one_session(protocol, user="ann", channel="news", node=0)
            machine.clients_get_exactly_what_they_may_read()
        for answer in ("allowed", "refused"):
            self.assertEqual(self.search.counts["subscribe with token", answer], len(MAIN_PROTOCOLS))

    def test_restart_without_permissions(self):
        """A device cannot continue its stored session until its user has permissions again."""
        machine = RestartMachine(self.search, NO_HOOKS)
        self.addCleanup(machine.teardown)
        permissions = {holder: {"subscribe": ["**"]} for holder in PERMISSION_HOLDERS}
        machine.use_model(Model(Configuration(("jwt",), permissions), NO_HOOKS, PLAIN_POLICY))
        machine.start_session(MqttClient, machine.issue(Credential("token", "ann")), 0, ["news"])
        machine.restart(NO_HOOKS, {"permissions": permissions | {"jwt": None}}, node=0)
        self.assert_exercised("login with token")

    def test_restarts(self):
        run(RestartMachine, self.search, NO_HOOKS, seed=1, examples=3, steps=10)
        self.assertIn(("restart", "taken"), self.search.counts)


class MembershipModelTests(ModelCase):
    create_nodes = staticmethod(partial(MembershipNodes, "one", sys.executable))

    def test_memberships_across_restarts(self):
        """Restarts are too slow for a search, so this takes one."""
        ann = ("acme", "ann")
        machine = MembershipMachine(self.search)
        self.addCleanup(machine.teardown)
        machine.start()
        machine.subscribe(ann, "news")
        machine.subscribe(ann, "room.staff")
        machine.unsubscribe(ann, "room.staff")
        machine.restart()
        machine.clients_get_exactly_what_they_may_read()
        self.assertIn(("membership after a restart", "allowed"), self.search.counts)


class ConnectProxyModelTests(ModelCase):
    create_nodes = staticmethod(partial(ProxyNodes, "one", sys.executable))

    def test_listed_channels(self):
        """A short search seldom has each permission, so this takes the combinations that decide."""
        machine = ProxyMachine(self.search)
        narrow = {"permissions": {"history": ["news"], "presence": ["staff"]}}
        machine.connect(narrow, listed=("news", "staff"), field="subs")
        machine.connect({"permissions": {"presence": ["**"]}}, listed=("news",), field="channels")
        self.assert_exercised("recovery through a connect proxy", "join through a connect proxy")
