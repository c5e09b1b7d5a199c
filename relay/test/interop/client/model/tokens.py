"""The back end that issues one application's tokens."""

import asyncio
import math
import time
from typing import NamedTuple

from relay.test.interop.client.behaviour.harness import sign
from relay.test.interop.client.model.deployment import FOREVER_S

SHORT_LIFETIME_S = 3


class Login(NamedTuple):
    """What a node shows of a login token."""

    user: str
    token_id: str


class Issuer:
    """Signs tokens, and answers the program's token functions.

    Attributes:
        user: The user who is signed in.
        login_users: When a login token was first issued for each user.
        short_tokens: The questions that got a short-lived token, and when that token expires.
        is_down: Whether token functions hang.
    """

    def __init__(self, program, network, is_short_lived):
        self.user = f"{program.name}-ann"
        self.login_users = {}
        self.short_tokens = {}
        self.is_short_lived = is_short_lived
        self.is_down = False
        self._program = program
        self._network = network

    def issue(self, user, **claims):
        """Return a ``Login`` and its token."""
        login = Login(user, f"token-{self._program.tick()}")
        return login, sign(user, FOREVER_S, jti=login.token_id, **claims)

    def issue_for_login(self, **claims):
        self.login_users.setdefault(self.user, self._program.tick())
        return self.issue(self.user, **claims)

    def answer(self, question):
        if self.is_down:
            return
        claims = {}
        # A new login token that expires during one attempt to connect closes the client by design. Attempts can hang
        # for any time here, so only a live session gets a short login token.
        is_live = self._program.is_connected and self._network.is_healthy
        if self.is_short_lived and (is_live or question.request.op != "connect"):
            claims["exp"] = self.short_tokens[question] = math.ceil(time.time()) + SHORT_LIFETIME_S
        if question.request.op == "connect":
            _, token = self.issue_for_login(**claims)
        else:
            _, token = self.issue(self.user, channel=question.request.name, **claims)
        self._program.answer(question, token)

    def recover(self):
        """Issue lasting tokens from now on."""
        self.is_down = self.is_short_lived = False
        for question in self._program.unanswered("token"):
            self.answer(question)

    async def outlast_short_tokens(self):
        if self.short_tokens:
            await asyncio.sleep(max(self.short_tokens.values()) + 0.2 - time.time())
