"""Compares a user's membership and revoked tokens with the model, which is two variables."""

from relay.test.support.stores.client import Refused, body_of
from relay.test.support.stores.comparison import Comparison, compare
from relay.test.support.stores.nodes import SPREAD_S


class Users(Comparison):
    def __init__(self, sessions, clock, tag):
        super().__init__(sessions, clock, tag)
        self._channel = f"members.of.{tag}"
        self._is_member = False
        self._revoked_count = 0
        self._has_changed = False

    def _log_in(self, token_number):
        return self.sessions.log_in(-1, self.tag, token_id=f"{self.tag}-{token_number}")

    def _is_accepted(self, token_number):
        try:
            self._log_in(token_number).disconnect()
        except Refused:
            return False
        return True

    def set_membership(self, is_member):
        operation = "subscribe" if is_member else "unsubscribe"
        result = self.sessions.writer.call(f"$admin.channel.{operation}", channel=self._channel, user=self.tag)
        compare("membership has changed", is_member != self._is_member, result["changed"])
        self._is_member = is_member
        self._has_changed = True

    def revoke_token(self):
        self.sessions.writer.call("$admin.token.revoke", token=f"{self.tag}-{self._revoked_count}")
        self._revoked_count += 1
        self._has_changed = True

    def check(self):
        if not self._has_changed:
            return
        self._has_changed = False
        self.clock.run_for(SPREAD_S)
        compare("revoked tokens that work", [], list(filter(self._is_accepted, range(self._revoked_count))))

        client = self._log_in(self._revoked_count)
        self.sessions.other_writer.request("publish", self._channel, "news")
        self.clock.run_for(0)
        client.disconnect()
        compare("events for a member", ["news"] * self._is_member, [body_of(event) for event in client.inbound])
