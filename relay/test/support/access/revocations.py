"""The manual's rules for what stays revoked, and a machine that checks them on every node, through restarts.

- Revoking a user ends all her earlier tokens. A later one works, once an issuer's clock that is behind has caught up.
- If the issuer's clock is ahead, ``log_out`` ends them all, and any other revocation those that are in use.
- Removing her from a channel or a pattern ends her earlier tokens for those channels, and no others.
- Signing out ends a login, with the keys derived from it, and no other login.
- Revoking everybody ends all earlier tokens.
"""

import contextlib
import secrets
import time

from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from relay.test.support.access.clients import Login, RelayClient
from relay.test.support.access.comparison import Disagreement
from relay.test.support.access.detours import DetourNodes, sign
from relay.test.support.access.nodes import api_key
from relay.test.support.access.strategies import choice, numbers

QUESTIONS = ("login", "subscription token", "console login")
WAYS = ("log_out", "token.revoke")
CLOCK_OFFSETS_S = (-3, 0, 3)
CHANNELS = ("team", "team.a", "team.a.b")
REMOVED_WITH = {"team.a": {"team.a"}, "team.*": {"team.a"}, "team.**": {"team.a", "team.a.b"}}


class RevocationNodes(DetourNodes):
    def __iter__(self):
        return iter(self._nodes)

    def restart(self):
        self._restart()


class RevocationChecks(RuleBasedStateMachine):
    """A machine without steps, which checks the credentials that those of its subclasses have issued.

    Each step has a user of its own, because the nodes keep the revocations of earlier examples.
    """

    def __init__(self, search):
        super().__init__()
        self.search = search
        self.nodes = search.nodes
        self.nodes.start_once()
        self.cleanup = contextlib.ExitStack()
        self.tokens = {}
        """Whether each token is valid, by its user, its channel and its text."""
        self.console_keys = {}

    def teardown(self):
        self.cleanup.close()

    def issue(self, user, channel="", offset_s=0):
        claims = {"channel": channel} if channel else {"permissions": {}}
        return user, channel, sign(user, iat=time.time() + offset_s, **claims)

    def connect(self, node, text):
        """Return a client that has logged in with a token, or None if that is refused."""
        client = RelayClient("")
        self.cleanup.callback(client.disconnect)
        try:
            client.log_in(node, Login(token=text))
        except EOFError:
            return None
        return client

    def is_accepted(self, node, token):
        user, channel, text = token
        client = self.connect(node, self.issue(user)[2] if channel else text)
        if client is None:
            return False
        is_accepted = not channel or client.subscribe_with_token(channel, text)
        client.leave()
        return is_accepted

    def compare(self, question, is_allowed, was_allowed, details):
        answer = "allowed" if was_allowed else "refused"
        self.search.counts[question, answer] += 1
        if was_allowed != is_allowed:
            raise Disagreement(f"{question} was wrongly {answer}", str(details))

    @invariant()
    def only_valid_credentials_work(self):
        for node in self.nodes:
            for token, is_valid in self.tokens.items():
                question = "subscription token" if token[1] else "login"
                self.compare(question, is_valid, self.is_accepted(node, token), token[:2])
            for key, is_valid in self.console_keys.items():
                status, _ = self.nodes.request(node, key, "session.list", {})
                self.compare("console login", is_valid, status == 200, status)
        # A node delays its answer to a wrong key, so each is tried only once.
        self.console_keys = {key: True for key, is_valid in self.console_keys.items() if is_valid}


class RevocationMachine(RevocationChecks):
    @rule(way=choice(*WAYS), offset_s=choice(*CLOCK_OFFSETS_S), node=numbers)
    def revoke_user(self, way, offset_s, node):
        user = secrets.token_hex(8)
        earlier = self.issue(user, offset_s=offset_s)
        if way == "log_out":
            issuer_time_us = int((time.time() + offset_s) * 1_000_000)
            self.nodes.operate("token.revoke", "default", self.nodes[node], user=user, issuer_time_us=issuer_time_us)
        else:
            if offset_s > 0:
                assert self.connect(self.nodes[node + 1], earlier[2])
            self.nodes.operate("token.revoke", "default", self.nodes[node], user=user)
        self.tokens[earlier] = False

        is_behind = offset_s < 0 and way != "log_out"
        if is_behind:
            time.sleep(-offset_s)
        self.tokens[self.issue(user, offset_s=offset_s)] = True

    @rule(pattern=choice(*REMOVED_WITH), node=numbers)
    def remove_from_channels(self, pattern, node):
        user = secrets.token_hex(8)
        for channel in ("", *CHANNELS):
            self.tokens[self.issue(user, channel)] = channel not in REMOVED_WITH[pattern]
        self.nodes.operate("channel.remove", "default", self.nodes[node], user=user, channel=pattern)
        self.tokens[self.issue(user, "team.a")] = True

    @rule(node=numbers)
    def revoke_everybody(self, node):
        user = secrets.token_hex(8)
        self.tokens[self.issue(user)] = True
        # An unused token from a clock that is ahead is no earlier than the revocation yet.
        time.sleep(max(CLOCK_OFFSETS_S))
        self.nodes.operate("token.revoke", "", self.nodes[node], everybody=True)
        self.tokens = dict.fromkeys(self.tokens, False)
        # The next step may have an issuer whose clock is behind.
        time.sleep(-min(CLOCK_OFFSETS_S))
        self.tokens[self.issue(user)] = True

    @rule(node=numbers)
    def sign_out(self, node):
        def request(operation, key):
            status, response = self.nodes.request(self.nodes[node], key, operation, {})
            assert status == 200, response
            return response

        key = request("login", api_key(""))["key"]
        other_key = request("login", api_key(""))["key"]
        derived_key = request("login", request("ticket", key)["ticket"])["key"]
        request("logout", key)
        self.console_keys |= {key: False, derived_key: False, other_key: True}

    @rule()
    def restart(self):
        self.nodes.restart()
        self.console_keys.clear()  # A stop of all nodes ends every console login.
