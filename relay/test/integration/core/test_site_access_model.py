"""Compares a running node with the model of access, for keys and for whole sites with drawn configurations."""

import sys
from functools import partial
from itertools import product

from relay.test.support.access import detours, providers, revocations
from relay.test.support.access.clients import RelayClient, WampClient
from relay.test.support.access.comparison import run
from relay.test.support.access.discovery import CONDITIONS, QUESTIONS, DiscoveryMachine, DiscoveryNodes, Situation
from relay.test.support.access.guests import GuestMachine, GuestNodes
from relay.test.support.access.jobs import API_KEYS, JobMachine, JobNodes
from relay.test.support.access.keys import KeyMachine, KeyNodes
from relay.test.support.access.model_case import ModelCase
from relay.test.support.access.rooms import Person, RoomMachine, RoomNodes
from relay.test.support.access.sites.machine import ImportedSiteMachine, SiteMachine
from relay.test.support.access.sites.nodes import SiteNodes
from relay.test.support.access.sites.operations import OperationMachine
from relay.test.support.access.sites.operator_clients import OperatedNodes
from relay.test.support.access.sites.operators import UNCHECKED_ROLE, Key, User
from relay.test.support.access.sites.world import LISTENERS
from relay.test.support.access.tunnels import TunnelMachine, TunnelNodes


class KeyModelTests(ModelCase):
    create_nodes = staticmethod(partial(KeyNodes, "one", sys.executable))

    def test_sessions_and_api_keys(self):
        run(KeyMachine, self.search, seed=1, examples=8, steps=8)
        self.assert_exercised("call for keys", "$admin for keys", "HTTP kv.list", "HTTP kv.save")
        self.assert_exercised("listing beside a checkpoint")


class JobModelTests(ModelCase):
    create_nodes = staticmethod(partial(JobNodes, "one", sys.executable))

    def test_handles_and_reports(self):
        run(JobMachine, self.search, seed=1, examples=12, steps=15)
        self.assert_exercised("status by session", "status by key", "cancel by session", "report")


class GuestModelTests(ModelCase):
    create_nodes = staticmethod(partial(GuestNodes, "one", sys.executable))

    def test_guests_beside_a_plugin(self):
        run(GuestMachine, self.search, seed=1, examples=4, steps=10)
        self.assert_exercised("guest beside a plugin", "configuration with a plugin")


class RoomModelTests(ModelCase):
    create_nodes = staticmethod(partial(RoomNodes, "one", sys.executable))

    def test_back_ends_and_returning_users(self):
        machine = RoomMachine(self.search)  # So few draws might miss the cases in which access is allowed.
        machine.call_and_close("marked", node=0)
        machine.return_without_the_key("personal", Person(), leaves=True, by_name=False, node=0)
        machine.publish_beside_a_denial("chat.{room}", node=0)
        machine.publish_as_a_subscriber(node=0)
        machine.subscribe_to_user_channels("chat.{room}.*", node=0)
        for is_named, is_private in product((False, True), repeat=2):
            machine.reuse_a_name(is_named, is_private, node=0)
        for ticket in (True, "row 1"):
            machine.present_a_ticket(ticket, node=0)
        machine.teardown()
        run(RoomMachine, self.search, seed=1, examples=2, steps=6)
        self.assert_exercised("calling a room", "closing a room", "regaining a seat", "publishing in a room")


class TunnelModelTests(ModelCase):
    create_nodes = staticmethod(partial(TunnelNodes, "one", sys.executable))

    def test_passwords(self):
        run(TunnelMachine, self.search, seed=1, examples=10, steps=15)
        self.assert_exercised("request to shop.localhost", "request to pool.test", "password after guesses")


class DiscoveryModelTests(ModelCase):
    create_nodes = staticmethod(partial(DiscoveryNodes, "one", sys.executable))

    def test_services_and_workers(self):
        """There are so few cases that trying each is quicker than drawing them."""
        machine = DiscoveryMachine(self.search)
        for lacks, is_by_session in product(("", *CONDITIONS), (False, True)):
            situation = Situation(lacks, "acme", is_by_session, node=0)
            for question in QUESTIONS:
                machine.find_service(situation, question)
            machine.skip_provider(situation)
        for key in API_KEYS:
            machine.list_workers_by_key(key, node=0)
        machine.list_workers_by_session("acme", "$admin.**", node=0)
        self.assert_exercised(*QUESTIONS, "effect of skip", "name of a worker's plugin")


class ProviderModelTests(ModelCase):
    create_nodes = staticmethod(partial(providers.ProviderNodes, "one", sys.executable))

    def test_rivals(self):
        machine = providers.ProviderMachine(self.search)
        for lacks, protocol in product(("", *providers.CONDITIONS), providers.PROTOCOLS):
            machine.register_rival(providers.Rivalry(lacks, protocol, provider_node=0, rival_node=0))
        self.assert_exercised(providers.QUESTION)

    def test_devices(self):
        machine = providers.ProviderMachine(self.search)
        for lacks in ("", *providers.DEVICE_CONDITIONS):
            machine.call_device(lacks, nodes=(0, 0, 0))
        self.assert_exercised(providers.DEVICE_QUESTION)


class DetourModelTests(ModelCase):
    create_nodes = staticmethod(partial(detours.DetourNodes, "one", sys.executable))

    def setUp(self):
        """There are so few cases that trying each is quicker than drawing them."""
        super().setUp()
        self.machine = detours.DetourMachine(self.search)
        self.addCleanup(self.machine.teardown)

    def test_ways_around_guards(self):
        for kind, may_call in product(("push", "pull"), (False, True)):
            self.machine.address_a_standby(kind, may_call, node=0)
        for pattern, protocol in product(detours.PATTERNS, (RelayClient, WampClient)):
            self.machine.subscribe_under_rules(pattern, protocol, node=0)
        for realm, protocol in product(("default", "acme"), (RelayClient, WampClient)):
            self.machine.take_a_role_to_a_realm(realm, protocol, node=0)
        for name, policy in product(("own", "shared"), ("first", "standby")):
            self.machine.join_a_component(name, policy, node=0)
        for name in ("own", "shared", "client's"):
            self.machine.take_over_by_force(name, node=0)
            self.machine.remove_a_provider(name, node=0)
        for issuer, claim in product(detours.KEYS, detours.CHANNELS_BY_CLAIM):
            self.machine.try_each_spelling(issuer, claim, node=0)
        self.machine.repeat_a_signed_request(node=0)
        self.machine.view_beside_a_denied_channel(node=0)
        for name in detours.RESULTS:
            self.machine.call_for_a_hidden_field(name, node=0)
        self.assert_exercised(*detours.QUESTIONS)


class RevocationModelTests(ModelCase):
    create_nodes = staticmethod(partial(revocations.RevocationNodes, "redis", sys.executable))

    def test_revocations_hold_on_both_nodes_and_after_a_restart(self):
        machine = revocations.RevocationMachine(self.search)
        self.addCleanup(machine.teardown)
        machine.revoke_everybody(node=0)
        for way, offset_s in product(revocations.WAYS, revocations.CLOCK_OFFSETS_S):
            machine.revoke_user(way, offset_s, node=0)
        for pattern in revocations.REMOVED_WITH:
            machine.remove_from_channels(pattern, node=1)
        machine.sign_out(node=0)
        machine.only_valid_credentials_work()

        machine.restart()
        machine.only_valid_credentials_work()
        self.assert_exercised(*revocations.QUESTIONS)


class SiteModelTests(ModelCase):
    create_nodes = SiteNodes

    def test_hand_written_sites(self):
        run(SiteMachine, self.search, seed=1, examples=10, steps=10)
        self.assert_exercised("login as a guest", "login with ticket", "HTTP /publish", "invocation")

    def test_imported_sites(self):
        run(ImportedSiteMachine, self.search, seed=1, examples=5, steps=10)
        self.assert_exercised("login with ticket", "invocation")


def empty_site():
    return {"auth": {}, "api": {"keys": []}, "listeners": {name: {} for name in LISTENERS}}


class OperationModelTests(ModelCase):
    create_nodes = OperatedNodes

    def test_operators_of_hand_written_sites(self):
        run(OperationMachine, self.search, seed=1, examples=2, steps=3)
        self.assert_exercised("kv.save by key", "secret in a trace")

    def test_admin_keys_of_the_default_realm_are_confined(self):
        keys = [Key("admin", realm, authrole=UNCHECKED_ROLE, has_session=True) for realm in ("default", "")]
        keys.append(Key("admin", "default"))
        machine = OperationMachine(self.search)
        self.addCleanup(machine.teardown)
        machine.use_site(empty_site(), keys)
        machine.handle_secrets(writer_node=0, watcher_node=0)
        for key in keys:
            machine.walk(key, "open.thing", node=0)
        self.assert_exercised("$raft.get by session", "kv.list by session")

    def test_naming_realms(self):
        """A short search seldom has each reach of a credential with a realm that it names, so this takes them."""
        machine = OperationMachine(self.search)
        self.addCleanup(machine.teardown)
        tenant = User("acme", ("**", "$admin.**"), ("**",), UNCHECKED_ROLE)
        walks = [
            (Key("operate", "*"), ("acme", "*")),
            (Key("admin", "*", has_session=True, authrole=UNCHECKED_ROLE), ("acme",)),
            (Key("operate", ""), ("acme", "*", "default")),
            (Key("admin", "acme"), ("acme", "default", "*")),
            (Key("admin", "default"), ("acme",)),
            (tenant, ("default", "*")),
        ]
        machine.use_site(empty_site(), [operator for operator, _ in walks])
        for operator, realms in walks:
            for named in realms:
                machine.walk(operator, "open.thing", 0, named)
        self.assert_exercised("purging a realm's job by key", "queue.peek by session")
