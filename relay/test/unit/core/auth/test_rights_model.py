"""A stateful property test that a session holds only what its current credential allows, however credentials change.

The model is independent of the implementation. It stores each client's token as plain data, derives what the client may
hold from that and the configuration, and compares the result with the server's tables after every step.
"""

from __future__ import annotations

import shutil
import tempfile

import attrs
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)
from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.fixtures.core import FakeClient
from relay.test.support.fixtures.credentials import CONFIG, Credentials, issuer
from relay.test.support.fixtures.mqtt import MqttNode, subscribe
from relay.test.support.fixtures.queue import QueueCore
from relay.test.support.fixtures.session_store import FakeSessionStore
from relay.test.support.fixtures.token import sign
from relay.test.support.strategies import runs
from relay.wire import kinds

ACTIONS = ("subscribe", "register", "consume")
PATTERNS = ("a", "b", "u.{user}")
NAMES = ("a", "b", "u.ann", "u.bob")
REQUESTS = {"channel": kinds.SUBSCRIBE, "group": kinds.SUBSCRIBE, "procedure": kinds.REGISTER, "queue": kinds.CONSUME}
NEEDS = {"channel": "subscribe", "group": "subscribe", "procedure": "register", "queue": "consume"}
GROUP = "$group.g."
DEVICE = 2
"""The client that uses MQTT, and whose session is stored."""
LIFETIME_S = 4
LEEWAY_S = 1
STEP_S = 7
TIMER_SLACK_S = 2
WAITS_MAX = 8
"""Each revocation of users waits for the next second, and together they must stay within the resume window."""

users = st.sampled_from(("ann", "bob"))
slots = st.sampled_from((0, 1))
permissions = st.fixed_dictionaries(
    {action: st.sampled_from((PATTERNS, PATTERNS, ("a",), ("b", "u.{user}"), ())) for action in ACTIONS}
    | {"bind": st.just(("{user}",))}
)
contents = st.tuples(st.none() | permissions, st.booleans())
"""A token's own permissions, and whether it expires."""


@attrs.frozen
class Token:
    id: str
    user: str
    permissions: dict | None
    issued_at: int
    expires_at: float | None
    secret: str
    channel: str = ""

    @property
    def text(self):
        claims = {"sub": self.user, "jti": self.id, "iat": self.issued_at, "exp": self.expires_at}
        claims |= {"permissions": self.permissions, "channel": self.channel}
        return sign({name: value for name, value in claims.items() if value}, key=self.secret)


@attrs.define
class Client:
    token: Token
    user: str
    session: object
    guest: object
    welcome: object = None
    held: dict = attrs.Factory(dict)
    """The subscription token, or None, for each (kind, name) that the client should hold."""


class RightsMachine(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.directory = tempfile.mkdtemp()
        self.disk = FakeSessionStore()
        self.defaults = dict.fromkeys(ACTIONS, PATTERNS) | {"bind": ("{user}",)}
        self.secret = "0" * 32
        self.tokens = []
        self.revoked = set()
        self.outdated = set()
        """The tokens from before the revocation of everybody's, which keeps a stored session."""
        self.clients = {}
        self.wait_count = 0
        self.start(0.0)

    def teardown(self):
        shutil.rmtree(self.directory)

    def start(self, at):
        self.core = QueueCore(config=CONFIG)
        self.core.wall_offset_s = at
        self.node = Credentials(self.directory, self.core)
        self.node.serve_channel_operations()
        self.configure()
        self.mqtt = MqttNode(self.disk, core=self.core)

    def configure(self):
        self.node.reload(
            jwt=issuer(secret=self.secret, permissions=self.defaults, leeway_s=LEEWAY_S), expiry_warning_s=0
        )

    def issue(self, user, content, channel=""):
        own, expires = content
        now = self.core.hub.unix_time()
        expires_at = now + LIFETIME_S if expires else None
        self.tokens.append(Token(f"t{len(self.tokens)}", user, own, int(now), expires_at, self.secret, channel))
        return self.tokens[-1]

    def connected(self, slot):
        client = self.clients.get(slot)
        return client if client is not None and client.session.peer is not None else None

    # --- the model ----------------------------------------------------------------------------------------------------

    def is_valid(self, token):
        expired = token.expires_at is not None and token.expires_at + LEEWAY_S <= self.core.hub.unix_time()
        return token.secret == self.secret and token.id not in self.revoked | self.outdated and not expired

    def may_hold(self, client, kind, name, token):
        if token is not None:
            return self.is_valid(token) and token.user == client.user
        patterns = (client.token.permissions or self.defaults)[NEEDS[kind]]
        return name in [pattern.replace("{user}", client.user) for pattern in patterns]

    @invariant()
    def sessions_hold_what_their_credentials_allow(self):
        self.mqtt.turn()
        for slot, client in list(self.clients.items()):
            session = client.session
            router = self.core.router
            if slot == DEVICE and not self.is_valid(client.token) and client.token.id not in self.revoked:
                assert not session.ended and session.peer is None, client  # It waits for a new login.
                continue
            if not self.is_valid(client.token):
                assert session.ended, client
                del self.clients[slot]
                continue
            assert not session.ended, client
            client.held = {key: token for key, token in client.held.items() if self.may_hold(client, *key, token)}
            assert set(client.held) == {
                *(("channel", name) for name in session.subscriptions),
                *(
                    ("group", name.removeprefix(GROUP))
                    for name in router.channels.shared_subscriptions.names_of(session)
                ),
                *(("procedure", name) for name in session.registrations),
                *(("queue", name) for name in router.queues.sessions.sessions.get(session, ())),
            }, client
        assert len(self.core.hub.sessions) == len(self.clients)

    # --- the steps ----------------------------------------------------------------------------------------------------

    @initialize(content=contents)
    def begin(self, content):
        self.login(0, "ann", content)
        self.login_device(content)

    @rule(slot=slots, user=users, content=contents)
    def login(self, slot, user, content):
        if slot in self.clients:
            self.core.sessions.close(self.clients[slot].session, kinds.KICKED)
        token = self.issue(user, content)
        guest = FakeClient(self.core)
        welcome = guest.hello(token=token.text, features=["resume"])
        self.clients[slot] = Client(token, user, guest.connection.session, guest, welcome)
        self.acquire(slot)
        self.subscribe_with_token(slot, user, "private", False)

    @rule(content=contents)
    def login_device(self, content):
        """Log in over MQTT, which continues the stored session if there is one."""
        token = self.issue("ann", content)
        before = self.clients.get(DEVICE)
        guest = self.mqtt.client("d", clean=False, user="ann", password=token.text.encode())
        guest.receive()
        session = self.core.hub.realms["default"].devices["ann", "d"]
        client = self.clients[DEVICE] = Client(token, "ann", session, guest)
        if before is None:
            guest.exchange(subscribe(1, *(name.replace(".", "/") for name in NAMES), options=1))
        client.held = before.held if before is not None else {("channel", name): None for name in NAMES}
        if before is not None and not self.is_valid(before.token):
            # While it waited, the configuration may or may not have taken subscriptions away.
            client.held = {key: None for key in client.held if key[1] in session.subscriptions}

    @rule(slot=slots)
    def acquire(self, slot):
        """Request every right. The invariant then checks that exactly the permitted ones were given."""
        if client := self.connected(slot):
            for kind, frame in REQUESTS.items():
                for name in NAMES:
                    body = {"policy": "round_robin"} if kind == "procedure" else None
                    client.guest.send(frame, GROUP + name if kind == "group" else name, body)
                    if self.may_hold(client, kind, name, None):
                        client.held[kind, name] = None

    @rule(slot=slots, user=users, name=st.sampled_from(NAMES), expires=st.booleans())
    def subscribe_with_token(self, slot, user, name, expires):
        if client := self.connected(slot):
            token = self.issue(user, (None, expires), name)
            client.guest.send(kinds.SUBSCRIBE, name, {"token": token.text})
            if user == client.user:
                client.held["channel", name] = token

    @rule(slot=slots, user=users, content=contents, kind=st.sampled_from((kinds.BIND, kinds.REFRESH)))
    def bind_or_refresh(self, slot, user, content, kind):
        if client := self.connected(slot):
            token = self.issue(user, content)
            client.guest.send(kind, body={"token": token.text})
            if kind == kinds.BIND or user == client.user:
                client.token = token
                client.user = user

    @rule(slot=slots)
    def unbind(self, slot):
        if client := self.connected(slot):
            client.guest.send(kinds.BIND, body={})
            client.user = ""

    @rule(back=st.integers(1, 4))
    def revoke_token(self, back):
        token = self.tokens[-min(back, len(self.tokens))]
        self.revoked.add(token.id)
        self.node.revoke(token=token.id)

    @precondition(lambda self: self.wait_count < WAITS_MAX)
    @rule(user=users)
    def revoke_user(self, user):
        self.revoked |= {token.id for token in self.tokens if token.user == user}
        self.node.revoke(user=user)
        self.finish_revocation()

    @precondition(lambda self: self.wait_count < WAITS_MAX)
    @rule(user=users, name=st.sampled_from((*NAMES, "private")))
    def remove_from_channel(self, user, name):
        self.revoked |= {token.id for token in self.tokens if (token.user, token.channel) == (user, name)}
        self.node.ask("channel.remove", user=user, channel=name)
        for client in self.clients.values():
            if client.user == user:
                client.held.pop(("channel", name), None)
        self.finish_revocation()

    @precondition(lambda self: self.wait_count < WAITS_MAX)
    @rule()
    def revoke_everybody(self):
        self.outdated |= {token.id for token in self.tokens}
        self.node.revoke(everybody=True)
        self.finish_revocation()

    def finish_revocation(self):
        """Give the timers of the tokens that have expired meanwhile time to fire, and then try the earlier tokens."""
        self.wait_count += 1
        expiries = [token.expires_at + LEEWAY_S for token in self.tokens if token.expires_at is not None]
        while any(0 <= self.core.hub.unix_time() - expiry < TIMER_SLACK_S for expiry in expiries):
            self.core.pass_time(1)
        self.present_earlier_tokens()

    @rule()
    def present_earlier_tokens(self):
        """Try the latest tokens in new sessions. Exactly those that are still valid must work."""
        for token in self.tokens[-6:]:
            guest = FakeClient(self.core)
            login = attrs.evolve(token, id="new", channel="", expires_at=None, secret=self.secret)
            login = attrs.evolve(login, issued_at=int(self.core.hub.unix_time())) if token.channel else token
            guest.send(kinds.HELLO, "", {"token": login.text}, seq=0)
            session = guest.connection.session
            works = session is not None
            if token.channel:
                guest.send(kinds.SUBSCRIBE, token.channel, {"token": token.text})
                works = token.channel in session.subscriptions
            assert works == self.is_valid(token), token
            if session is not None:
                self.core.sessions.close(session, kinds.KICKED)

    @rule(defaults=permissions, rotate=st.sampled_from((False, False, False, True)), restart=st.booleans())
    def change_configuration(self, defaults, rotate, restart):
        self.defaults = defaults
        if rotate:
            self.secret = f"{int(self.secret) + 1:032}"
        if restart:
            self.restart(0)
        else:
            self.configure()

    @rule(down_s=st.sampled_from((0, STEP_S)))
    def restart(self, down_s):
        device = self.clients.get(DEVICE)
        self.start(self.core.wall_offset_s + self.core.now + down_s)
        self.clients = {}
        if device is not None and device.token.id not in self.revoked:
            (device.session,) = self.core.hub.sessions.values()
            self.clients[DEVICE] = device

    @rule(slot=slots)
    def disconnect_or_resume(self, slot):
        client = self.clients.get(slot)
        if self.connected(slot):
            client.guest.disconnect()
        elif client is not None:
            resume = {"session": client.welcome.session, "secret": client.welcome.secret}
            client.guest = FakeClient(self.core)
            assert client.guest.hello(resume=resume | {"received": client.session.sent}, features=["resume"]).resumed

    @rule()
    def let_tokens_expire(self):
        for slot in (0, 1):  # resumed first, because the end of the resume window is not modelled
            if not self.connected(slot):
                self.disconnect_or_resume(slot)
        self.core.pass_time(STEP_S)
        for client in self.clients.values():
            if isinstance(client.guest, FakeClient) and not client.session.ended:
                client.guest.send(kinds.PING, seq=0)


class RightsModelTests(SynchronousTestCase):
    def test_no_right_outlives_its_credential(self):
        run_state_machine_as_test(RightsMachine, settings=settings(runs(100), stateful_step_count=25))
