"""Compares a running node with the model of access. ``relay.test.campaigns.access`` searches further."""

import sys
from functools import partial
from itertools import product

from relay.test.support.access.clients import RelayClient
from relay.test.support.access.comparison import run
from relay.test.support.access.connect_proxy import ProxyMachine, ProxyNodes
from relay.test.support.access.machine import MAIN_PROTOCOLS, AccessMachine, OperatorMachine, RestartMachine
from relay.test.support.access.memberships import MembershipMachine, MembershipNodes
from relay.test.support.access.model import COPY_OF_DEFAULT, Configuration, Credential, Model, Policy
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

    def test_without_hooks(self):
        run(AccessMachine, self.search, NO_HOOKS, seed=2, examples=10, steps=25)
        self.assert_exercised("login with token", "subscribe", "publish")

    def test_with_hooks(self):
        run(AccessMachine, self.search, WIDE_HOOKS, seed=1, examples=20, steps=25)
        self.assertIn(("batch", "published"), self.search.counts)
        self.assertLessEqual({("defaults_version", version) for version in "012"}, self.search.counts.keys())
        self.assert_exercised("publish with an empty budget", "enqueue")
        self.assert_exercised("login with token", "subscribe", "publish")

    def test_with_plugins_that_guard_channels(self):
        for hooks in (PLUGIN_HOOKS, MIXED_HOOKS):
            run(AccessMachine, self.search, hooks, seed=1, examples=5, steps=25)
        self.assert_exercised("subscribe", "history", "presence", "last_values")

    def test_views(self):
        """A short search seldom changes the rights of a session with views, so this takes each way to do so."""
        everything = {"subscribe": ["**"], "bind": ["bob"]}
        configuration = Configuration(("jwt",), dict.fromkeys(PERMISSION_HOLDERS, everything), defaults_version=2)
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
        """A short search seldom has the setting and the permissions that it decides about, so this takes each."""
        configuration = Configuration(("jwt",), {holder: {} for holder in PERMISSION_HOLDERS}, defaults_version=2)
        machine = AccessMachine(self.search, NO_HOOKS)
        self.addCleanup(machine.teardown)
        machine.use_model(Model(configuration, NO_HOOKS, PLAIN_POLICY))
        for push, call in product(([], ["**"]), ([], ["**"])):
            token = machine.issue(Credential("token", "ann", permissions={"push": push, "call": call}))
            machine.start_session(RelayClient, token, 0, ())
        for setting in (None, True, False):
            machine.reload({"push_needs_call": setting})
            for number in range(len(machine.actors)):
                machine.push_to_procedure(number)
        self.assert_exercised("push to procedure")

    def test_dropping_the_user(self):
        """A short search seldom reaches a refusal, so this takes each combination that decides."""
        no_permissions = {holder: {} for holder in PERMISSION_HOLDERS}
        for version, setting in ((1, None), (1, False), (2, None), (2, True)):
            configuration = Configuration(("jwt",), no_permissions, defaults_version=version, allow_empty_bind=setting)
            machine = AccessMachine(self.search, NO_HOOKS)
            machine.use_model(Model(configuration, NO_HOOKS, PLAIN_POLICY))
            for bind, deny in product((["bob"], ["{user}"]), ({}, {"deny": USER_DENIAL})):
                token = Credential("token", "ann", permissions={"subscribe": ["**"], "bind": bind, **deny})
                machine.start_session(RelayClient, machine.issue(token), 0, ())
                machine.bind_name(number=-1, user="")
            machine.clients_get_exactly_what_they_may_read()
            machine.teardown()
        self.assert_exercised("empty bind", "subscribe")

    def test_implied_queues(self):
        """Configured and own permissions, with and without a copy of the default, across reloads in both directions."""
        for version, permissions in ((1, {"push": ["**"]}), (1, COPY_OF_DEFAULT), (2, COPY_OF_DEFAULT)):
            configured = dict.fromkeys(PERMISSION_HOLDERS, permissions)
            configuration = Configuration(("jwt",), configured, defaults_version=version, push_implies_enqueue=True)
            machine = AccessMachine(self.search, NO_HOOKS)
            machine.use_model(Model(configuration, NO_HOOKS, PLAIN_POLICY))
            for setting in (False, True):
                for own in (None, permissions):
                    token = machine.issue(Credential("token", "ann", permissions=own))
                    machine.start_session(RelayClient, token, 0, ())
                    machine.enqueue(-1)
                machine.reload({"push_implies_enqueue": setting})
                for number in range(len(machine.actors)):
                    machine.enqueue(number)
            machine.teardown()
        self.assert_exercised("enqueue")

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

    def test_restarts(self):
        run(RestartMachine, self.search, NO_HOOKS, seed=1, examples=3, steps=10)
        self.assertIn(("restart", "taken"), self.search.counts)


class MembershipModelTests(ModelCase):
    create_nodes = staticmethod(partial(MembershipNodes, "one", sys.executable))

    def test_memberships_across_restarts(self):
        """Restarts are too slow for a search, so this keeps the setting on, turns it off, and turns it on again."""
        ann = ("acme", "ann")
        machine = MembershipMachine(self.search)
        self.addCleanup(machine.teardown)
        machine.start({"defaults_version": 2, "store": {"kind": "sqlite"}})
        machine.subscribe(ann, "news")
        machine.subscribe(ann, "room.staff")
        machine.unsubscribe(ann, "room.staff")
        for setting in (True, False, True):
            machine.restart({"defaults_version": 1, "store": {"kind": "sqlite", "keep_memberships": setting}})
            machine.clients_get_exactly_what_they_may_read()
        self.assert_exercised("membership after a restart")


class ConnectProxyModelTests(ModelCase):
    create_nodes = staticmethod(partial(ProxyNodes, "one", sys.executable))

    def test_listed_channels(self):
        """A short search seldom has both the setting and a permission, so this takes each combination that decides."""
        machine = ProxyMachine(self.search)
        settings = ((1, {}), (1, {"all_proxy_fields": True}), (2, {}), (2, {"all_proxy_fields": False}))
        for version, setting in settings:
            narrow = {"permissions": {"history": ["news"], "presence": ["staff"]}}
            machine.connect(version, setting | narrow, listed=("news", "staff"), field="subs")
            wide = {"permissions": {"presence": ["**"]}}
            machine.connect(version, setting | wide, listed=("news",), field="channels")
        self.assert_exercised("recovery through a connect proxy", "join through a connect proxy")
