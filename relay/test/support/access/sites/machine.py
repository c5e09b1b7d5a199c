"""State machines that take each step both on nodes with a drawn site, and in its model."""

import json
from dataclasses import replace
from itertools import product

from hypothesis import strategies as st
from hypothesis.stateful import initialize, precondition, rule

from relay.test.support.access.clients import public_key
from relay.test.support.access.model import REALMS
from relay.test.support.access.sites import attempts, crossbar, edits, strategies
from relay.test.support.access.sites.clients import (
    InProcessUser,
    RelayUser,
    WampUser,
)
from relay.test.support.access.sites.comparison import SiteComparison
from relay.test.support.access.sites.leaks import Outputs
from relay.test.support.access.sites.model import Session, SiteModel
from relay.test.support.access.sites.world import (
    LISTENERS,
    PROCEDURES,
    TICK_S,
    TOKEN_USERS,
    TOPICS,
    Attempt,
)
from relay.test.support.access.strategies import choice, mostly, numbers

REPEATED_MAX = 6
"""How many of the latest logins, and of the latest HTTP requests, are repeated around a reload."""


class SiteMachine(SiteComparison):
    """Draws hand-written sites.

    Attributes:
        configuration: What was drawn. ``form`` is the module that knows its parts and its grants.
    """

    form = strategies
    configurations = strategies.sites

    def __init__(self, search):
        super().__init__(search)
        self.attempts = []
        self.http_requests = []

    def apply(self, configuration):
        """Configure the nodes, and return the site that the model is to follow."""
        self.nodes.configure(configuration)
        return configuration

    def is_accepted(self, configuration):
        """Return whether the nodes would start with a configuration."""
        return self.nodes.accepts(configuration)

    @initialize(data=st.data(), is_traced=choice(True, False))
    def start(self, data, is_traced):
        self.configuration = data.draw(self.configurations.filter(self.is_accepted))
        self.note(None, json.dumps(self.configuration))
        self.model = SiteModel(self.apply(self.configuration), self.nodes.application.ahead_s, public_key)
        self.outputs = Outputs(self.nodes)
        if is_traced:
            self.outputs.start_traces()
        for node in range(3):
            self.log_in(data, node)
        self.use_http(data, 0)

    # Logging in

    @rule(data=st.data(), node=numbers)
    def log_in(self, data, node):
        for _ in range(2):
            attempt = data.draw(attempts.attempts(self.model))
            if self.cookies and data.draw(
                st.booleans()
            ):  # The browser sends it, although the client does not offer it.
                attempt = replace(attempt, cookie=data.draw(choice(*self.cookies)))
            self.attempts.append(attempt)
            self.start_session(attempt, node)

    @precondition(lambda self: self.cookies)
    @rule(number=numbers, visit=attempts.visits, flaw=mostly("", "visit", "realm"), node=numbers)
    def return_with_cookie(self, number, visit, flaw, node):
        attempt = self._attempt_with(self.cookies[-1 - number % len(self.cookies)])
        if flaw == "visit":
            attempt = replace(attempt, visit=visit)
        elif flaw == "realm":
            attempt = replace(attempt, realm=REALMS[number % len(REALMS)])
        self.start_session(attempt, node)

    @rule(data=st.data(), proxy_header=mostly("", "x-forwarded-for"), nodes=st.tuples(numbers, numbers))
    def resume_elsewhere(self, data, proxy_header, nodes):
        """Log in, and try to continue each session on every listener."""
        drawn = [data.draw(attempts.attempts(self.model)) for _ in range(REPEATED_MAX)]
        for attempt, listener in product(drawn, self.model.logins.listeners):
            login = self.model.log_in(attempt)
            # A webhook is not asked again, so nothing follows from the headers that it would now get.
            if login is None or attempt.protocol not in ("wamp", "relay") or login.identity.source == "http":
                continue
            visit = replace(attempt.visit, listener=listener, proxy_header=proxy_header)
            self.try_resume(login.identity, replace(attempt, visit=visit, realm=login.identity.realm), nodes)

    @precondition(lambda self: self.nodes.has_plugin)
    @rule(
        realm=choice(*REALMS),
        user=choice("", "ann", "bob", "pat"),
        permissions=st.none() | strategies.permissions,
        node=numbers,
    )
    def connect_in_process(self, realm, user, permissions, node):
        """Connect a plugin's client, perhaps with the name of a user who logs in, and try to resume it from outside."""
        with self.add(InProcessUser) as actor:
            self.note(actor, f"connect in process as {user!r} in {realm}, with {permissions}")
            actor.client.connect(self.nodes.plugin_caller, realm=realm, user=user, permissions=permissions)
            actor.session = Session(self.model.connect_in_process(realm, user, permissions))
            self.subscribe_and_register(actor)
            self.publish_and_call(actor)
            for secret in ("", actor.client.session_id):
                stranger = RelayUser("stranger")
                is_resumed = stranger.take_over(self.nodes[node], actor.client.session_id, secret)
                stranger.disconnect()
                self.compare(actor, "resume from outside", repr(secret), False, is_resumed)

    def _attempt_with(self, cookie):
        identity = cookie.login.identity
        return Attempt(identity.attempt.visit, method="cookie", realm=identity.realm, cookie=cookie)

    def repeatable_attempts(self):
        """Yield the latest attempts, except for ``realm1`` where that is no longer the listener's own realm."""
        for attempt in self.attempts[-REPEATED_MAX:]:
            listener = self.model.logins.listeners.get(attempt.visit.listener, {})
            if attempt.realm != "realm1" or "realms" not in listener.get("wamp", {}):
                yield attempt

    def try_cookies(self, node):
        for cookie in self.cookies[-REPEATED_MAX:]:
            self.try_login(self._attempt_with(cookie), node)

    # Requests

    def each_actor(self, *steps, request="flush"):
        for actor in self.connected(request):
            if actor in self.actors:  # A disagreement may have removed it.
                with self.acting(actor):
                    for step in steps:
                        step(actor)

    @rule()
    def use_sessions(self):
        self.each_actor(self.publish_and_call, self.check_registrations)
        self.each_actor(self.replace_auth_procedures, request="withdraw_last")
        self.each_actor(self.read_statistics, request="may_subscribe")

    @rule(data=st.data(), node=numbers)
    def use_http(self, data, node):
        for _ in range(3):
            self.http_requests.append((data.draw(attempts.http_requests(self.model)), node))
            self.send_http(*self.http_requests[-1])

    @rule(node=numbers)
    def read_as_operator(self, node):
        for where, text in (*self.outputs.read_api(self.nodes[node]), *self.outputs.read_logs()):
            self.check_output(where, text)

    # Changing a session's identity

    @precondition(lambda self: self.connected("bind"))
    @rule(number=numbers)
    def hide_name(self, number):
        """No site grants ``bind``, so only a session without a user may send an empty one."""
        actors = self.connected("bind")
        with self.acting(actors[number % len(actors)]) as actor:
            self.compare(actor, "bind to name", "''", not actor.session.identity.user, actor.client.bind(user=""))
            self.remove(actor)

    def token_holders(self):
        return [
            actor
            for actor in self.actors
            if actor.session.identity.source == "jwt" and not isinstance(actor.client, WampUser)
        ]

    @precondition(token_holders)
    @rule(data=st.data(), node=numbers)
    def present_new_tokens(self, data, node):
        """Refresh each session that has a token, or continue it with a new login if it is MQTT's."""
        for actor in self.token_holders():
            session = actor.session
            attempt = replace(session.identity.attempt, token=data.draw(attempts.tokens(self.model)))
            login = self.model.log_in(attempt)
            if login is None or (login.identity.realm, login.identity.user) != (session.realm, session.identity.user):
                continue  # The model of channels covers the tokens that do not suit a session.
            with self.acting(actor):
                self.check_deliveries(actor)
                if isinstance(actor.client, RelayUser):
                    self.compare(actor, "refresh", attempt.token, True, actor.client.refresh(self.issue(attempt.token)))
                else:
                    actor.client.disconnect()
                    self.connect(actor, attempt, node)
                self.model.replace_login(session, login)
                self.nodes.await_authorizer(session.realm, questions=len(TOPICS) + len(PROCEDURES))
        self.settle()

    # Ending credentials

    def logins(self):
        """Return the logins of users without a token. A logout would also refuse the tokens of later examples."""
        logins = [actor.session.login for actor in self.actors if not isinstance(actor.client, InProcessUser)]
        return [login for login in logins if login.identity.user not in ("", *TOKEN_USERS)]

    @precondition(logins)
    @rule(number=numbers, operation=choice("session.refresh", "token.revoke"), node=numbers)
    def end_logins(self, number, operation, node):
        open_logins = self.logins()
        identity = open_logins[number % len(open_logins)].identity
        self.note(None, f"{operation} of {identity.user} in {identity.realm}")
        for login in (*open_logins, *(cookie.login for cookie in self.cookies)):
            if (login.identity.realm, login.identity.user) == (identity.realm, identity.user):
                login.has_ended = True
        if operation == "token.revoke":
            self.nodes.log_out(identity.realm, identity.user)
        else:
            self.nodes.operate(operation, identity.realm, user=identity.user, within_s=0)
            # It selects sessions, so nothing is promised about a login that has none.
            self.cookies = [each for each in self.cookies if not each.login.has_ended or each.login in open_logins]
        self.clients_get_exactly_what_they_may_read()
        self.try_cookies(node)

    @precondition(lambda self: self.nodes.has_own_clock)
    @rule(node=numbers)
    def let_time_pass(self, node):
        self.note(None, f"{TICK_S} s pass")
        self.model.now += TICK_S
        self.nodes.set_clock(self.model.now)
        self.clients_get_exactly_what_they_may_read()
        self.try_cookies(node)
        for attempt in self.repeatable_attempts():
            if attempt.token:
                self.try_login(attempt, node)

    # Reloading

    def settle(self):
        """Check which sessions, subscriptions and registrations have outlasted a change."""
        for actor in list(self.actors):
            self.model.check_again(actor.session)
            if actor.session.is_open:
                self.model.apply_rules(actor.session)
        self.clients_get_exactly_what_they_may_read()
        self.each_actor(self.check_registrations)

    def is_valid(self, configuration):
        """Return whether no setting names a listener that has been removed."""
        auth = json.dumps(configuration.get("auth"))
        return all(name in configuration["listeners"] for name in LISTENERS if name in auth)

    def survey(self):
        """Repeat the latest logins and requests, and let every session try everything. Return the answers."""
        self.answers = {}
        for attempt in self.repeatable_attempts():
            self.try_login(attempt, 0)
        self.try_cookies(0)
        for request, node in self.http_requests[-REPEATED_MAX:]:
            self.send_http(request, node)
        self.each_actor(self.subscribe_and_register, self.publish_and_call)
        return self.answers

    def reload(self, configuration, description):
        """Change the configuration under the open connections, and return the answers before and after that."""
        if not self.is_valid(configuration) or not self.is_accepted(configuration):
            return {}, {}
        before = self.survey()
        self.clients_get_exactly_what_they_may_read()
        self.note(None, f"reload {description}")
        self.configuration = configuration
        self.model.configure(self.apply(configuration))
        self.settle()
        return before, self.survey()

    @rule(data=st.data())
    def change_part(self, data):
        path = data.draw(choice(*self.form.PARTS))
        configuration = edits.grafted(self.configuration, data.draw(self.configurations), path)
        self.reload(configuration, f"with another {path}: {json.dumps(configuration)}")

    @rule(renaming=choice(*edits.RENAMINGS))
    def replace_secrets_or_authorizer(self, renaming):
        self.reload(edits.renamed(self.configuration, *renaming), f"with {renaming[1]} for {renaming[0]}")

    @rule(data=st.data())
    def removing_a_grant_allows_nothing_more(self, data):
        """Compare the nodes with themselves, so that this holds even where the model is wrong."""
        grants = list(edits.find_grants(self.configuration, self.form.is_grant))
        # There are far more patterns than users or roles, so the depth is drawn first.
        depth = data.draw(choice(*sorted({len(path) for path in grants}), 0))
        if depth:
            path = data.draw(choice(*(path for path in grants if len(path) == depth)))
            before, after = self.reload(edits.without(self.configuration, path), f"without {path}")
            self.search.counts["grant", "removed"] += 1
            for question, is_allowed in after.items():
                if is_allowed and before.get(question) is False:
                    self.report(f"removing a grant allowed more: {question[0]}", question[1])


class ImportedSiteMachine(SiteMachine):
    """Draws Crossbar.io files, which the nodes' own installation imports."""

    form = crossbar
    configurations = crossbar.routers

    def apply(self, configuration):
        self.nodes.configure_from_crossbar(configuration)
        return crossbar.meaning_of(configuration)

    def is_accepted(self, configuration):
        """Every import must start."""
        return True
