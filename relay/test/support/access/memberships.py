"""The part of the model for users' server-side subscriptions across restarts of a single node (permissions.md).

Its users have no permissions, so only a membership lets them read a channel. ``test_restored_subscriptions`` covers
stored MQTT sessions.
"""

from itertools import product

from hypothesis.stateful import initialize, precondition, rule

from relay.test.support.access.application import login_with, token_key
from relay.test.support.access.clients import CentrifugeClient, RelayClient
from relay.test.support.access.comparison import Comparison
from relay.test.support.access.keys import NoApplication
from relay.test.support.access.model import REALMS, Credential, Identity, Session
from relay.test.support.access.nodes import Nodes
from relay.test.support.access.strategies import choice

ACCOUNTS = tuple(product(REALMS, ("ann", "bob")))
CHANNELS = ("news", "room.staff")
RESTARTS_MAX = 4
"""The limit for one example, because a restart takes as long as a hundred other steps."""

accounts = choice(*ACCOUNTS)
protocols = choice(RelayClient, CentrifugeClient)


class MembershipModel:
    """Tracks the channels of each account, which is a realm and a user."""

    def __init__(self):
        self.channels = {account: set() for account in ACCOUNTS}

    def check_again(self, session):
        """Do nothing, because no credential ends here."""

    def receives(self, session, channel):
        return channel in self.channels[session.realm, session.user]


class MembershipNodes(Nodes):
    """A single node. Like its data directory, ``model`` outlasts each example."""

    def __init__(self, topology, python):
        super().__init__(NoApplication(), topology, python)
        self.model = MembershipModel()
        self[0].config["auth"] = {"jwt": [{"algorithms": ["HS256"], "secret": token_key(0), "permissions": {}}]}
        self[0].config["store"] = {"kind": "sqlite"}

    def restart(self):
        self._restart()

    def end_sessions(self):
        self.operate("session.end", method="jwt")


class MembershipMachine(Comparison):
    channels = CHANNELS

    def __init__(self, search):
        super().__init__(search)
        self.model = self.nodes.model
        self.restarts = 0

    @initialize()
    def start(self):
        self.restart()

    @rule(account=accounts, protocol=protocols)
    def log_in(self, account, protocol):
        realm, user = account
        token = Credential("token", user, realm=realm)
        with self.add(protocol) as actor:
            actor.session = Session(Identity("jwt", token), user)
            is_accepted = actor.client.log_in(self.nodes[0], login_with(token))
            self.compare(actor, "login with token", token, True, is_accepted)

    @rule(account=accounts, channel=choice(*CHANNELS))
    def subscribe(self, account, channel):
        realm, user = account
        self.note(None, f"subscribe {account} to {channel}")
        self.model.channels[account].add(channel)
        self.nodes.operate("channel.subscribe", realm, user=user, channel=channel)

    @rule(account=accounts, channel=choice(*CHANNELS))
    def unsubscribe(self, account, channel):
        realm, user = account
        self.note(None, f"unsubscribe {account} from {channel}")
        self.model.channels[account].discard(channel)
        self.nodes.operate("channel.unsubscribe", realm, user=user, channel=channel)

    @precondition(lambda self: self.restarts < RESTARTS_MAX)
    @rule()
    def restart(self):
        """Restart the node, and give every account a new session."""
        self.restarts += 1
        self.note(None, f"restart while the memberships are {self.model.channels}")
        for actor in list(self.actors):
            self.remove(actor)

        self.nodes.restart()
        if any(self.model.channels.values()):
            self.search.counts["membership after a restart", "allowed"] += 1

        for account in ACCOUNTS:
            self.log_in(account, RelayClient)
