"""A Hypothesis state machine that takes each step both on running nodes and in the model of access."""

import itertools
from dataclasses import replace

from hypothesis import strategies as st
from hypothesis.stateful import (
    initialize,
    invariant,
    precondition,
    rule,
)

from relay.test.support.access import strategies as draw
from relay.test.support.access.application import login_with, token_id
from relay.test.support.access.clients import (
    CableClient,
    CentrifugeClient,
    Client,
    EventStreamClient,
    JanusClient,
    MajulaClient,
    MqttClient,
    RelayClient,
    TeleportClient,
    WampClient,
)
from relay.test.support.access.comparison import Comparison, serial_numbers
from relay.test.support.access.model import (
    CHANNELS,
    PATTERNS,
    PROCEDURE,
    PROVIDER,
    QUEUE,
    REALMS,
    USERS,
    Credential,
    Model,
    Session,
    is_pattern,
)
from relay.test.support.access.nodes import last_value
from relay.test.support.access.own_files import check_own_files_are_private
from relay.test.support.polling import wait_until

MAIN_PROTOCOLS = (RelayClient, MqttClient, WampClient, CentrifugeClient)
PROTOCOLS = (*MAIN_PROTOCOLS, TeleportClient, CableClient, JanusClient)


class AccessMachine(Comparison):
    """Keeps the same ``hooks`` throughout, because a restart takes as long as a hundred other steps."""

    first_clients = MAIN_PROTOCOLS

    def __init__(self, search, hooks):
        super().__init__(search)
        self.hooks = hooks
        self.tokens = []
        self.logins = {}

    def issue(self, credential, **claims):
        credential = self.model.issue(credential)
        self.logins[credential.serial] = login_with(credential, **claims)
        if credential.kind == "token":
            self.tokens.append(credential)
        return credential

    def text_of(self, token):
        return self.logins[token.serial].token

    def connect(self, actor, credential, node):
        """Log in, and return the model's identity. If the login is refused, remove the actor and return None."""
        try:
            is_accepted = actor.client.log_in(self.nodes[node], self.logins[credential.serial])
        except EOFError as error:
            self.note(actor, f"closed with {error}")
            is_accepted = False
        identity = self.model.authenticate(credential)
        if credential.channel and isinstance(actor.client, CentrifugeClient):
            identity = None  # Not even as a guest (authentication.md, "Tokens that your application verifies").
        if identity is not None and actor.session is not None and not self.model.may_continue(actor.session, identity):
            identity = None
        question = f"login with {credential.kind} {credential.flaw}".strip()
        self.compare(actor, question, credential, identity is not None, is_accepted)
        if identity is None:
            self.remove(actor)
        return identity

    def start_session(self, protocol, credential, node, names):
        with self.add(protocol) as actor:
            if identity := self.connect(actor, credential, node):
                actor.session = Session(identity, identity.user)
                if hasattr(actor.client, "subscribe"):
                    self.subscribe_all(actor, names)

    def pick(self, number, request):
        """Act as one of the clients whose protocol has this request. If there is none, log one in."""
        if not self.connected(request):
            self.start_session(RelayClient, self.issue(Credential("token", USERS[number % len(USERS)])), number, ())
        actors = self.connected(request)
        return self.acting(actors[number % len(actors)])

    def forget_if_disconnected(self, actor, is_token_accepted):
        """Centrifuge's protocol may answer an invalid token by closing the connection."""
        if not is_token_accepted and isinstance(actor.client, CentrifugeClient):
            self.remove(actor)

    def usable(self, actor, names):
        """Return those of ``names`` that the client's protocol lets it subscribe to now."""
        if isinstance(actor.client, CentrifugeClient):
            names = [name for name in names if name not in actor.session.subscriptions]
        return list(filter(actor.client.can_name, names))

    def subscribe_all(self, actor, names):
        for name in self.usable(actor, names):
            if isinstance(actor.client, MqttClient) and is_pattern(name):
                expected = self.model.subscribe_to_filter(actor.session, name)
            else:
                expected = self.model.subscribe(actor.session, name)
            question = "subscribe to pattern" if is_pattern(name) else "subscribe"
            self.compare(actor, question, name, expected, actor.client.subscribe(name))
            self.watch_if_possible(actor, name)

    def watch_if_possible(self, actor, name):
        """Centrifuge clients always ask for presence events, which is ignored if they lack the permission."""
        if isinstance(actor.client, CentrifugeClient) and name in actor.session.subscriptions:
            actor.session.subscriptions[name].watches = self.model.sees_joins(actor.session, name)

    # Logging in

    def use_model(self, model):
        self.model = model
        self.nodes.configure(model)
        self.note(None, f"{model.configuration}\n  {model.policy}\n  hooks {model.hooks}")

    @initialize(data=st.data(), configuration=draw.configurations, policy=draw.policies)
    def start(self, data, configuration, policy):
        self.use_model(Model(configuration, self.hooks, policy))
        for node, protocol in enumerate(self.first_clients):
            self.log_in(data, protocol, node, data.draw(draw.name_lists))

    @rule(data=st.data(), protocol=draw.choice(*PROTOCOLS, *MAIN_PROTOCOLS), node=draw.numbers, names=draw.name_lists)
    def log_in(self, data, protocol, node, names):
        credential = self.issue(data.draw(draw.credentials(protocol.credentials)))
        self.start_session(protocol, credential, node, names)

    @rule(protocol=draw.choice(WampClient, *PROTOCOLS), user=draw.users, node=draw.numbers)
    def try_every_credential(self, protocol, user, node):
        kinds = [kind for kind in protocol.credentials if kind != "nothing"]
        for kind, flaw in itertools.product(kinds, ("", "forged")):
            with self.add(protocol) as actor:
                if self.connect(actor, self.issue(Credential(kind, user, flaw)), node):
                    self.remove(actor)

    @precondition(lambda self: self.tokens)
    @rule(number=draw.numbers, protocol=draw.choice(*PROTOCOLS), node=draw.numbers, names=draw.name_lists)
    def log_in_with_earlier_token(self, number, protocol, node, names):
        self.start_session(protocol, self.tokens[number % len(self.tokens)], node, names)

    @rule(data=st.data(), protocol=draw.mostly(EventStreamClient, MajulaClient), node=draw.numbers)
    def open_event_stream(self, data, protocol, node):
        name = data.draw(draw.names if protocol is EventStreamClient else draw.channels)
        credential = self.issue(data.draw(draw.credentials(protocol.credentials)))
        identity = self.model.authenticate(credential)
        if protocol is MajulaClient and identity is not None and identity.authenticator != "jwt":
            identity = None  # Its API takes only keys and tokens (majula.md).
        with self.add(protocol) as actor:
            actor.session = identity and Session(identity, identity.user)
            expected = identity is not None and self.model.subscribe(actor.session, name)
            actual = actor.client.open(self.nodes[node], self.logins[credential.serial], name)
            self.compare(actor, "event stream", f"{name} with {credential}", expected, actual)
            if not actual:
                self.remove(actor)

    # Reading and writing

    @rule(number=draw.numbers, names=draw.name_lists)
    def subscribe(self, number, names):
        with self.pick(number, "subscribe") as actor:
            self.subscribe_all(actor, names)

    @rule(number=draw.numbers, channel=draw.channels, changes=draw.token_changes, may_publish=st.booleans())
    def subscribe_with_token(self, number, channel, changes, may_publish):
        with self.pick(number, "subscribe_with_token") as actor:
            session = actor.session
            permissions = {"publish": ["**"]} if may_publish else None
            token = Credential("token", session.user, realm=session.realm, channel=channel, permissions=permissions)
            token = self.issue(replace(token, **changes))
            if self.usable(actor, [channel]):
                expected = self.model.subscribe(session, channel, token)
                actual = actor.client.subscribe_with_token(channel, self.text_of(token))
                self.compare(actor, "subscribe with token", f"{channel} {token}", expected, actual)
                self.watch_if_possible(actor, channel)
                self.forget_if_disconnected(actor, actual)

    @rule(number=draw.numbers, names=draw.name_lists)
    def watch(self, number, names):
        with self.pick(number, "watch") as actor:
            for name in self.usable(actor, names):
                self.compare(actor, "watch", name, self.model.watch(actor.session, name), actor.client.watch(name))
        self.visit(number)

    @rule(number=draw.numbers, names=draw.name_lists)
    def try_shared_subscriptions(self, number, names):
        with self.pick(number, "share") as actor:
            for name in names:
                self.compare(actor, "share", name, self.model.may_share(actor.session, name), actor.client.share(name))

    @rule(number=draw.numbers)
    def read(self, number):
        with self.pick(number, "history") as actor:
            requests = list(itertools.product(("history", "presence"), CHANNELS))
            if hasattr(actor.client, "last_values"):
                requests += [("last_values", name) for name in CHANNELS + PATTERNS]
            for what, name in requests:
                expected = self.model.may_read(actor.session, what, name)
                self.compare(actor, what, name, expected, getattr(actor.client, what)(name))

    @rule(number=draw.numbers, channel=draw.channels, changes=st.none() | draw.token_changes)
    def open_views(self, number, channel, changes):
        """View every channel and pattern. With ``changes``, the view of ``channel`` has a subscription token."""
        with self.pick(number, "view") as actor:
            session = actor.session
            session.views = dict.fromkeys(CHANNELS + PATTERNS)
            if changes is not None:
                token = Credential("token", session.user, realm=session.realm, channel=channel)
                session.views[channel] = self.issue(replace(token, **changes))
            self.check_views(actor, is_open=False)

    def check_views(self, actor, is_open=True):
        session = actor.session
        for name, token in list(session.views.items()):
            channels = self.model.viewed_channels(session, name, token)
            shown = actor.client.view(name, "" if token is None else self.text_of(token), is_open)
            question = "continue view" if is_open else "view"
            self.compare(actor, question, f"{name} {token or ''}", channels is not None, shown is not None)
            if shown is None:
                del session.views[name]
            elif shown != dict.fromkeys(channels, last_value(session.realm)):
                self.note(actor, f"was shown {shown}")
                self.fail(actor, "a view has the wrong values")

    def probe(self):
        super().probe()
        for actor in self.connected("view"):
            with self.acting(actor):
                self.check_views(actor)

    @rule(number=draw.numbers, count=st.booleans())
    def publish(self, number, count):
        with self.pick(number, "publish") as actor:
            publish = actor.client.publish
            if not count:
                publish = getattr(actor.client, "publish_without_count", publish)
            session = actor.session
            text = f"{session.realm}-{next(serial_numbers)}"
            for channel in filter(actor.client.can_name, CHANNELS):
                expected = self.model.may_publish(session, channel)
                if expected:
                    self.announce(session.realm, "message", [channel], text)
                # The other text names no realm, so nobody may ever get it.
                actual = publish(channel, text if expected else "refused")
                self.compare(actor, "publish", channel, expected, actual)
                if self.model.configuration.budget == "empty":
                    self.search.counts["publish with an empty budget", "allowed" if actual else "refused"] += 1
            self.await_everybody(text)

    @rule(number=draw.numbers)
    def enqueue(self, number):
        with self.pick(number, "enqueue") as actor:
            self.compare(actor, "enqueue", QUEUE, self.model.may_enqueue(actor.session), actor.client.enqueue(QUEUE))

    @rule(number=draw.numbers)
    def push_to_procedure(self, number):
        with self.pick(number, "push") as actor:
            if actor.session.realm == "default":  # The other realm has no provider.
                expected = self.model.may_run_by_push(actor.session)
                for target in ({}, {"user": PROVIDER}):
                    self.compare(actor, "push to procedure", target, expected, actor.client.push(PROCEDURE, **target))

    @rule(realm=st.sampled_from(REALMS))
    def publish_together(self, realm):
        """Publish to every channel in one batch. Each client must get only its own part of it."""
        text = f"batch-{realm}-{next(serial_numbers)}"
        self.announce(realm, "message", CHANNELS, text)
        self.nodes.publish_together(realm, CHANNELS, {"text": text})
        self.search.counts["batch", "published"] += 1
        self.await_everybody(text)

    @rule(token=draw.valid_tokens, channel=draw.channels, node=draw.numbers, count=st.booleans())
    def use_http_api(self, token, channel, node, count):
        """Use a token that has a role in the HTTP API. Its permissions apply there, but no hooks (http-api.md)."""
        token = self.issue(token, api_role="operate")
        session = Session(self.model.authenticate(token), token.user)
        text = f"{token.realm}-{next(serial_numbers)}"
        has_role = self.model.policy.role_claim == "api_role"
        may_publish = has_role and self.model.is_permitted_to_publish(session, channel)
        if may_publish:
            self.announce(token.realm, "message", [channel], text)

        with self.add(Client) as actor:

            def check(operation, expected, **fields):
                status, body = self.nodes.request(self.nodes[node], self.text_of(token), operation, fields)
                assert status in (200, 403), body
                self.compare(actor, f"HTTP {operation}", f"{channel} with {token}", expected, status == 200)

            check("node.restart", False)  # No permission of a token makes up for the role admin.
            check("publish", may_publish, channel=channel, body={"text": text}, count=count)
            for what in ("history", "presence"):
                may_read = has_role and self.model.is_permitted_to_read(session, what, channel)
                check(f"channel.{what}", may_read, channel=channel)
            self.remove(actor)
            self.await_everybody(text)

    @rule(node=draw.numbers)
    def download_files(self, node):
        check_own_files_are_private(self.nodes[node], self.nodes[node].majula)

    @rule(node=draw.numbers)
    def visit(self, node):
        """Join every channel, and check who finds out from presence events and from WAMP's meta procedures."""
        name = f"visitor-default-{next(serial_numbers)}"
        self.announce("default", "join", CHANNELS, name)
        visitor = RelayClient(name)
        visitor.log_in(
            self.nodes[node], login_with(self.model.issue(Credential("token", name)), subscriptions=CHANNELS)
        )
        for actor in self.connected("call_meta"):
            with self.acting(actor):
                self.call_meta_procedures(actor)
        visitor.leave()

    def call_meta_procedures(self, actor):
        for channel in ("room.a", "room.staff", "user.ann", "news"):
            subscription = actor.client.call_meta("subscription.lookup", channel)
            for procedure, what in (("list_subscribers", "presence"), ("get_events", "history")):
                is_shown = bool(subscription and actor.client.call_meta(f"subscription.{procedure}", subscription))
                # The meta procedures cover only one process, so they may show less than the model allows.
                expected = is_shown and self.model.meta_api_may_show(actor.session, what, channel)
                self.compare(actor, procedure, channel, expected, is_shown)

    # Changing a session's identity

    def subscribe_to_the_rest(self, actor):
        """Give the session as much to lose as possible."""
        self.subscribe_all(actor, [channel for channel in CHANNELS if channel not in actor.session.subscriptions])

    @rule(number=draw.numbers, permissions=st.none() | draw.permissions, changes=draw.token_changes)
    def refresh(self, number, permissions, changes):
        with self.pick(number, "refresh") as actor:
            self.subscribe_to_the_rest(actor)
            token = Credential("token", actor.session.user, realm=actor.session.realm, permissions=permissions)
            token = self.issue(replace(token, **changes))
            expected = self.model.refresh(actor.session, token)
            self.compare(actor, "refresh", token, expected, actor.client.refresh(self.text_of(token)))
            self.forget_if_disconnected(actor, expected)

    @rule(number=draw.numbers, token=draw.tokens)
    def bind(self, number, token):
        with self.pick(number, "bind") as actor:
            self.subscribe_to_the_rest(actor)
            token = self.issue(token)
            expected = self.model.bind(actor.session, token)
            self.compare(actor, "bind", token, expected, actor.client.bind(token=self.text_of(token)))

    @rule(number=draw.numbers, user=draw.choice("", "bob"))
    def bind_name(self, number, user):
        with self.pick(number, "bind") as actor:
            self.subscribe_to_the_rest(actor)
            expected = self.model.bind_name(actor.session, user)
            question = "bind to name" if user else "empty bind"
            self.compare(actor, question, repr(user), expected, actor.client.bind(user=user))

    # Ending credentials

    @rule(key_realm=draw.choice("default", "", "acme"), user=draw.users)
    def log_out(self, key_realm, user):
        """Log a user out with the API key for one realm, or for all."""
        realms = [key_realm] if key_realm else REALMS
        self.note(None, f"log out {user} in {realms}")
        for realm in realms:
            self.model.log_out(realm, user, [actor.session for actor in self.actors if actor.session])
        self.nodes.log_out(key_realm, user)

    @precondition(lambda self: "http" in self.model.configuration.order)
    @rule(user=draw.users, protocol=draw.choice(*MAIN_PROTOCOLS), node=draw.numbers)
    def log_out_during_login(self, user, protocol, node):
        self.nodes.application.during_login = lambda: self.log_out("default", user)
        try:
            self.start_session(protocol, self.issue(Credential("cookie", user)), node, ())
        finally:
            self.nodes.application.during_login = None

    @precondition(lambda self: self.tokens)
    @rule(number=draw.numbers)
    def revoke_token(self, number):
        token = self.tokens[-1 - number % len(self.tokens)]
        self.note(None, f"revoke token {token.serial}")
        self.model.revoke(token)
        self.nodes.operate("token.revoke", token.realm, token=token_id(self.text_of(token)))

    @rule(changes=draw.configuration_changes)
    def reload(self, changes):
        self.note(None, f"reload with {changes}")
        self.model.configuration = replace(self.model.configuration, **changes)
        self.nodes.configure(self.model)

    @rule()
    def use_up_budgets(self):
        """Let every client try to store messages without any budget left, however it has come by its permissions."""
        budget = self.model.configuration.budget
        self.reload({"budget": "empty"})
        for number in range(len(self.connected("publish"))):
            self.publish(number, count=True)
        self.enqueue(0)
        self.reload({"budget": budget})

    # Continuing sessions

    def resumable(self):
        return [actor for actor in self.actors if isinstance(actor.client, RelayClient | MqttClient)]

    @precondition(resumable)
    @rule(number=draw.numbers)
    def disconnect(self, number):
        actors = self.resumable()
        self.go_offline(actors[number % len(actors)])

    def go_offline(self, actor):
        self.note(actor, "disconnect")
        actor.client.disconnect()
        actor.is_connected = False
        if isinstance(actor.client, MqttClient):
            # Until the node notices, messages count as in flight, and the next login is not asked about those.
            wait_until(lambda: not self.nodes.is_connected(actor.client.name), "the node to notice the disconnect")

    @precondition(resumable)
    @rule(node=draw.numbers, permissions=st.none() | draw.permissions)
    def reconnect(self, node, permissions):
        """Continue all sessions on one node, to which those of the others migrate."""
        for actor in self.resumable():
            actor.client.disconnect()
            actor.is_connected = True
            with self.acting(actor):
                if isinstance(actor.client, RelayClient):
                    self.resume(actor, node)
                else:
                    self.continue_stored_session(actor, node, permissions)

    def resume(self, actor, node):
        self.compare(actor, "resume", f"on node {node}", actor.session.is_open, actor.client.resume(self.nodes[node]))
        if not actor.session.is_open:
            self.remove(actor)

    def continue_stored_session(self, actor, node, permissions):
        session = actor.session
        credential = session.identity.credential
        if credential.kind == "token":
            credential = replace(credential, permissions=permissions)
        if identity := self.connect(actor, self.issue(credential), node):
            is_present = session.is_open and identity.user == session.user
            self.compare(actor, "stored session", f"on node {node}", is_present, actor.client.session_present)
            actor.session = Session(identity, identity.user, session.subscriptions if is_present else {})
            self.model.check_again(actor.session)
            self.release_queued(actor)


class OperatorMachine(AccessMachine):
    """Also lets operators and tokens name single sessions."""

    @rule(protocol=draw.choice(*MAIN_PROTOCOLS), user=draw.users, channel=draw.channels, node=draw.numbers)
    def subscribe_with_token_for_one_session(self, protocol, user, channel, node):
        """Present a token that names a session, first in that session and then in another one of the same user."""
        session_id = ""
        for client_class in (RelayClient, protocol):
            with self.add(client_class) as actor:
                identity = self.connect(actor, self.issue(Credential("token", user)), node)
                if identity is None:
                    return
                actor.session = Session(identity, identity.user)
                if not session_id and client_class is RelayClient:
                    session_id = actor.session.id = actor.client.session_id
            if actor in self.actors:
                number = self.connected("subscribe_with_token").index(actor)
                self.subscribe_with_token(number, channel, {"client": session_id}, may_publish=False)

    @rule(number=draw.numbers, channel=draw.channels, node=draw.numbers)
    def subscribe_one_session(self, number, channel, node):
        """Subscribe a session while its user has a second one, which must not get the channel."""
        with self.pick(number, "bind") as actor:
            session = actor.session
            if not session.user:
                return
            self.note(actor, f"an operator subscribes it to {channel}")
            self.model.subscribe_as_operator(session, channel)
            request = {"channel": channel, "user": session.user, "session": actor.client.session_id}
            sibling = Credential("token", session.user, realm=session.realm, permissions={})
            self.start_session(RelayClient, self.issue(sibling), node, ())
            self.nodes.operate("channel.subscribe", session.realm, via=self.nodes[node], **request)
            self.search.counts["subscription of one session", "made"] += 1


class RestartMachine(AccessMachine):
    """Restarts the nodes once in each example, with other hooks and settings. Only stored sessions survive that."""

    first_clients = (MqttClient,) * 5

    @initialize(
        steps=draw.numbers,
        shift=draw.choice(2, 3, 1, 4, 0),
        changes=st.just({}) | draw.configuration_changes,
        node=draw.numbers,
    )
    def plan_restart(self, steps, shift, changes, node):
        hooks = draw.HOOKS[(draw.HOOKS.index(self.hooks) + shift) % len(draw.HOOKS)]
        self.steps_until_restart = steps
        self.planned_restart = (hooks, changes, node)

    @invariant()
    def clients_get_exactly_what_they_may_read(self):
        # If it were a rule, the restart would happen many times in some examples, and never in most.
        super().clients_get_exactly_what_they_may_read()
        if self.steps_until_restart == 0:
            self.restart(*self.planned_restart)
            super().clients_get_exactly_what_they_may_read()
        self.steps_until_restart -= 1

    def restart(self, hooks, changes, node):
        self.search.counts["restart", "taken"] += 1
        self.note(None, f"restart with hooks {hooks} and {changes}")
        for actor in list(self.actors):
            self.go_offline(actor)
            if not isinstance(actor.client, MqttClient):
                self.remove(actor)
        self.probe()
        self.model.hooks = hooks
        self.model.configuration = replace(self.model.configuration, **changes)
        self.nodes.configure(self.model, restart=True)
        for actor in self.actors:
            self.model.restore(actor.session)
        for realm in REALMS:
            self.announce(realm, "message", CHANNELS, last_value(realm))
        self.probe()
        self.reconnect(node, None)
