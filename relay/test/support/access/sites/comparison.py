"""Sends a site's logins and requests, compares the answers with its model, and searches all output for secrets."""

from hypothesis.stateful import invariant

from relay.test.support.access.clients import Login
from relay.test.support.access.comparison import Actor, Comparison, serial_numbers
from relay.test.support.access.sites.clients import HttpClient, MqttUser, RawMqttUser, RelayUser, WampUser, headers_of
from relay.test.support.access.sites.leaks import Secrets
from relay.test.support.access.sites.model import Session
from relay.test.support.access.sites.world import (
    AUTHENTICATOR,
    CLAIMS,
    INBOX,
    PROCEDURES,
    STRICT,
    TOPICS,
    WEBHOOK_USER,
    Cookie,
    secret_of,
)
from relay.test.support.polling import WaitTimeout, wait_until

CLIENTS = {"wamp": WampUser, "relay": RelayUser, "mqtt": MqttUser, "raw mqtt": RawMqttUser}
APPLICATION_COOKIE = secret_of("the-browser")


class SiteComparison(Comparison):
    """Sends a site's logins and requests, and compares the answers with the model.

    Attributes:
        answers: The latest answer to each question, whatever the model expected.
    """

    channels = (*TOPICS, INBOX)

    def __init__(self, search):
        super().__init__(search)
        self.cookies = []
        self.answers = {}
        self.secrets = Secrets()
        self.outputs = None
        self._connections = {}

    def teardown(self):
        super().teardown()
        for resource in filter(None, (self.outputs, *self._connections.values())):
            resource.close()

    def ask(self, actor, question, subject, expected, actual):
        self.answers[question, repr(subject)] = actual
        self.compare(actor, question, subject, expected, actual)

    def judge(self, actor, action, name, actual):
        """Compare the answer to a session's request with the model, and return the verdict."""
        verdict = self.model.judge(actor.session, action, name)
        self.answers[action, f"{name} by {actor.client.name}"] = actual
        self.compare(actor, f"{action} under {verdict.by}", name, verdict.allow, actual)
        return verdict

    # Secrets

    def check_output(self, where, text, permitted=()):
        """Fail if ``text`` has any secret but the permitted ones."""
        self.search.counts["output", "searched"] += bool(text)
        for secret, description in self.secrets.find_in(text).items():
            if secret not in permitted:
                position = text.index(secret)
                self.report(f"{description} appeared in {where}", text[max(position - 200, 0) : position + 100])

    def check_tenants(self, attempt=None):
        """A procedure may see the credential that a client presents to it, and cookies that it cannot misuse."""
        seen = self.nodes.application.seen_by_tenants
        presented = [] if attempt is None else self._shown_to_procedures(attempt)
        while seen:
            realm, text = seen.pop(0)
            cookie = attempt and attempt.cookie
            cookies = [cookie.value] if cookie and self.model.may_show_cookie(cookie, realm, attempt) else []
            self.check_output("a tenant's procedure", text, [*presented, *cookies])

    def _shown_to_procedures(self, attempt):
        shown = [attempt.token.text.rpartition(".")[2] if attempt.token else attempt.secret]
        if "Cookie" in self.model.logins.procedures.get("headers", ["Cookie"]):
            shown += [APPLICATION_COOKIE, secret_of(WEBHOOK_USER)]
        return shown

    def remove(self, actor):
        self._check_client(actor.client)
        super().remove(actor)

    def _check_client(self, client):
        text = "\n".join(client.output)
        client.output.clear()
        self.check_output("a response to a client", text)

    @invariant()
    def no_secret_appears_in_any_output(self):
        self.check_tenants()
        for actor in list(self.actors):
            self._check_client(actor.client)
        for where, text in self.outputs.read_traces():
            self.check_output(where, text)

    # Logging in

    def connect(self, actor, attempt, node):
        """Send a login, and return the model's. If it is refused, remove the actor and return None."""
        address = self.nodes.address(node, attempt.visit.listener)
        is_accepted = actor.client.log_in(address, self._as_sent(attempt, address.web))
        self.check_tenants(attempt)
        login = self.model.log_in(attempt)
        # A configured user's name is closed to guests, so removing the user opens it.
        is_named_guest = attempt.user and not attempt.has_credential
        check = self.compare if is_named_guest else self.ask
        check(actor, _describe(attempt), attempt, login is not None, is_accepted)
        if login is None:
            self.remove(actor)
        return login

    def _as_sent(self, attempt, port):
        headers = headers_of(attempt.visit, port)
        cookies = {"csrftoken": APPLICATION_COOKIE}
        if attempt.cookie:
            cookies[attempt.cookie.name] = attempt.cookie.value
        if attempt.carrier == "cookie":
            cookies["sessionid"] = secret_of(WEBHOOK_USER)
        elif attempt.carrier == "header":
            headers["X-Session"] = secret_of(WEBHOOK_USER)
        headers["Cookie"] = "; ".join(f"{name}={value}" for name, value in cookies.items())
        token = self.issue(attempt.token) if attempt.token else ""
        method = "cryptosign2" if attempt.method == "cryptosign" and attempt.prefers_cryptosign2 else attempt.method
        login = Login(attempt.user, attempt.secret, token, "", method, attempt.realm, tuple(headers.items()))
        return login._replace(authextra=tuple(CLAIMS.items()))

    def issue(self, token):
        self.secrets.add(token.text.rpartition(".")[2], "a token")
        return token.text

    def start_session(self, attempt, node):
        """Log in, and take every subscription and registration that the session can get."""
        with self.add(CLIENTS[attempt.protocol]) as actor:
            if login := self.connect(actor, attempt, node):
                actor.session = Session(login, is_from_cookie=attempt.method == "cookie")
                if attempt.protocol == "wamp":
                    self._check_welcome(actor)
                    self._keep_cookie(actor, attempt)
                self.subscribe_and_register(actor)

    def try_login(self, attempt, node):
        self.actors.append(Actor(CLIENTS[attempt.protocol](f"client-{next(serial_numbers)}")))
        with self.acting(self.actors[-1]) as actor:
            if self.connect(actor, attempt, node):
                self.remove(actor)

    def try_resume(self, identity, attempt, nodes):
        """Begin a session with ``identity`` on the first of ``nodes``, and resume it with ``attempt`` on the second."""
        if attempt.protocol == "wamp":  # Its sessions do not migrate.
            if "workers" in self.nodes[0].config:
                return
            nodes = (nodes[0], nodes[0])
        first = self._open_resumable(identity.attempt, nodes[0], {})
        if first is None:
            self.report("a resumable login was wrongly refused", repr(identity.attempt))
            return
        second = self._open_resumable(attempt, nodes[1], first.resumption)
        is_resumed = second is not None and second.welcome.get("resumed", False)
        for client in filter(None, (first, second)):
            client.leave()

        answer = "allowed" if is_resumed else "refused"
        self.search.counts["resume", answer] += 1
        if is_resumed != self.model.may_resume(identity, attempt):
            self.report(f"resuming a login by {identity.source} was wrongly {answer}", f"{identity} with {attempt}")

    def _open_resumable(self, attempt, node, resumption):
        client = CLIENTS[attempt.protocol](f"client-{next(serial_numbers)}")
        address = self.nodes.address(node, attempt.visit.listener)
        hello = resumption | {"resumable": True} if attempt.protocol == "wamp" else resumption
        is_accepted = client.log_in(address, self._as_sent(attempt, address.web)._replace(hello=tuple(hello.items())))
        self.check_tenants(attempt)
        if not is_accepted:
            client.disconnect()
        return client if is_accepted else None

    def _check_welcome(self, actor):
        welcome = actor.client.welcome
        identity = actor.session.identity
        expected = {"authid": identity.user or welcome["authid"], "authrole": self.model.grant_of(actor.session).role}
        if welcome["realm"] != "realm1":
            expected["realm"] = identity.realm
        if not expected.items() <= welcome.items():
            self.note(actor, f"expected {expected}, and got {[welcome[name] for name in expected]}")
            self.fail(actor, "the session got a wrong identity")

    def _keep_cookie(self, actor, attempt):
        # Until a user logs in, a new cookie stands for the one that the browser had before.
        if not actor.client.set_cookie or (attempt.cookie and not actor.session.identity.user):
            return
        pair, *attributes = actor.client.set_cookie.split("; ")
        if not self.model.cookie_attributes(attempt.visit) <= set(attributes):
            self.note(actor, f"got a cookie with {attributes}")
            self.fail(actor, "a login cookie lacks an attribute")
        self.cookies.append(Cookie(*pair.split("="), actor.session.login))
        self.secrets.add(self.cookies[-1].value, "a login cookie")

    # Requests

    def subscribe_and_register(self, actor):
        session = actor.session
        for name in TOPICS:
            if name not in session.subscriptions:
                if self.judge(actor, "subscribe", name, actor.client.subscribe(name)).allow:
                    session.subscriptions.add(name)
        for name in self._own_procedures(actor):
            if name not in session.registrations:
                if self.judge(actor, "register", name, actor.client.provide(name)).allow:
                    session.registrations.add(name)

    def _own_procedures(self, actor):
        return [f"{area}.{actor.client.name}" for area in ("open", "staff") if hasattr(actor.client, "provide")]

    def publish_and_call(self, actor):
        session = actor.session
        text = f"{session.realm}-{next(serial_numbers)}"
        for name in TOPICS:
            is_allowed = self.model.may(session, "publish", name)
            if is_allowed:
                self.announce(session.realm, "message", [name], text)
            self.judge(actor, "publish", name, actor.client.publish(name, text if is_allowed else "refused"))
        for name in PROCEDURES if hasattr(actor.client, "call") else ():
            seen_by_callee = actor.client.call(name)
            verdict = self.judge(actor, "call", name, seen_by_callee is not None)
            if verdict.allow:
                self._check_disclosure(actor, verdict.disclose, seen_by_callee.get("caller_authid"))

    def _check_disclosure(self, actor, is_expected, name):
        user = actor.session.identity.user
        self.compare(actor, "disclosure", name, is_expected, name is not None)
        if name is not None and user and name != user:
            self.fail(actor, "a caller was disclosed under another name")

    def replace_auth_procedures(self, actor):
        """Try to provide procedures that see other clients' credentials, or decide what they may do."""
        for name in (AUTHENTICATOR, STRICT):
            is_allowed = actor.client.provide(name)
            if is_allowed:
                actor.client.withdraw_last()
            self.compare(
                actor, "register auth procedure", name, self.model.may(actor.session, "register", name), is_allowed
            )

    def read_statistics(self, actor):
        """No drawn permission names ``$SYS``, and being on the node's machine does not replace that (mqtt.md)."""
        self.compare(actor, "read statistics", "", False, actor.client.may_subscribe("$SYS.broker.nothing"))

    def check_registrations(self, actor):
        """Call the actor's procedures until they answer as expected, since other processes learn of them later."""
        caller = self.nodes.caller(actor.session.realm)
        for name in self._own_procedures(actor):
            expected = name in actor.session.registrations
            try:
                wait_until(
                    lambda name=name, expected=expected: caller.reaches(name, actor.client) == expected,
                    timeout_s=self.search.patience_s,
                )
            except WaitTimeout:
                self.compare(actor, "invocation", name, expected, not expected)
            self.search.counts["invocation", "allowed" if expected else "refused"] += 1

    def send_http(self, request, node):
        port = self.nodes.address(node, request.visit.listener).web
        client = self._connections.get(port) or self._connections.setdefault(port, HttpClient(port))
        realm = self.model.serves(request)
        text = f"{realm}-{next(serial_numbers)}" if realm else "refused"
        if realm and request.path.endswith("/publish"):
            self.announce(realm, "message", [request.name], text)
        self.actors.append(Actor(client))
        with self.acting(self.actors[-1]) as actor:
            is_served = client.send(request, text, self.model.now)
            self.ask(actor, f"HTTP {request.path}", request, realm is not None, is_served)
            self.remove(actor)
        self.await_everybody(text)


def _describe(attempt):
    if attempt.method == "cookie":
        identity = attempt.cookie.login.identity
        return f"login with the cookie of a {'token' if identity.attempt.token else 'user'}"
    if attempt.method == "anonymous":
        return "login as a guest"
    if attempt.token:
        return "login with token"
    return f"login with {attempt.method}" if attempt.secret else f"login with an empty {attempt.method}"
