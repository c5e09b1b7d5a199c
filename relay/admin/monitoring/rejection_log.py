"""Keeps a node's recent rejections, each with its reason and a suggested fix, for ``node.refusals``.

It records connections that were refused or closed by the node, requests answered with an error, messages that a
protocol adapter dropped, cross-origin requests and invalid API keys. Identical rejections share one row with a count,
so that a client that keeps retrying does not push out the others.

Rejections are also written to the log, with a rate limit.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Final, Literal

from twisted.logger import Logger

from relay.admin.schema.node import RefusalShown
from relay.core.sessions.internal_session import InternalSession
from relay.core.sessions.login_claim import NO_CLAIM, LoginClaim
from relay.util.bounded_table import BoundedTable
from relay.util.log_throttle import LogThrottle, SecondsClock, suppressed_suffix
from relay.util.redaction import redact
from relay.wire import kinds
from relay.wire._http_hooks import DeniedByHook
from relay.wire._publish_fields import FROM_BROKER
from relay.wire.names import NAME_BYTES_MAX

if TYPE_CHECKING:
    from relay.core.identity import Identity
    from relay.core.sessions.session import Session
    from relay.errors import RelayError
    from relay.interfaces import IPeer
    from relay.wire.message import Message

log = Logger()

RejectionKind = Literal["connection", "request", "page", "key"]

ORDINARY_CLOSE_REASONS: Final = frozenset(
    (kinds.NORMAL, kinds.DRAIN, kinds.KICKED, kinds.REPLACED, kinds.REVOKED, kinds.IDLE)
)
"""The reasons for closing a connection that do not count as rejections."""
TEXT_CHARS_MAX: Final = 300
LOG_PERIOD_S: Final = 10.0
"""Each combination of error and frame kind is logged at most once in this period."""

RESERVED_NAME_TEXT: Final = "reserved for the server"
_SETTING: Final = re.compile(r"\b[a-z_]+(?:\.[a-z_]+)+\b")
HOOK_HINT: Final = (
    "Your application decides about this request. Check the endpoint that `http_hooks` names for it, or the plugin "
    "whose `read_names` cover it."
)
_REVOKED: Final = re.compile(r"token was revoked|tokens were revoked|user has logged out")
REVOKED_HINT: Final = (
    "The token was revoked, or its user was logged out, so the client needs a new token or login. A revocation applies "
    "only in the realm of the API key that made it, unless that key is for all realms."
)
WRONG_REALM_TEXT: Final = "but the client asked for"
WRONG_REALM_HINT: Final = "Correct the realm that the client asks for, or give it credentials for that realm."
DENY_TEXT: Final = "`deny` rules it out"
DENY_HINT: Final = "Narrow `deny` in the user's permissions, because it overrides whatever they grant."
_WRONG_SIGNATURE: Final = re.compile(r"signature is wrong|signed with an unknown key")
WRONG_SIGNATURE_HINT: Final = "Sign the token with the secret or key that the node has in `auth.jwt`."
HINTS: Final = {
    "denied": "Grant the user this permission, in the token or in `permissions` of the authenticator in `auth`.",
    "unauthorized": "Send a valid token or password, of a kind that `auth.order` includes. To admit clients that send "
    "none, give the listener an `anonymous` section.",
    "unauthenticated": "The client must send a valid token or password.",
    "expired": "The client must fetch a new token before the old one expires. `leeway_s` allows for clock skew.",
    "auth_unavailable": "The authentication service did not respond. Check the URLs in `auth`, and the log.",
    "refused": "A plugin on this node rejected it. Check the plugin's code or its log output.",
    "no_receiver": "The user is offline. To store messages for later, push with level 1 or add a rule in `pushes`.",
    "no_provider": "Start the program that provides this procedure, or correct the name.",
    "provider_lost": "The provider disconnected before it replied. Check its log.",
    "deadline": "The reply took too long. Check the provider, or call with a longer deadline.",
    "protocol": "The client uses a different protocol. Compare its protocol and version with the listener's.",
    "version_mismatch": "Update the client: it uses a different version of the protocol.",
    "too_large": "Send smaller messages, or raise `limits.frame_bytes_max`. Over a WebSocket, also raise the "
    "listener's `websocket.message_bytes_max`.",
    "slow_consumer": "The client reads too slowly. See the `slow` setting, or subscribe with a rate limit.",
    "rate": "The client exceeded the rate limit. See `limits.frames_per_s_max` and `limits.bytes_per_s_max`.",
    "handshake_timeout": "The client connected but sent nothing. This is often a health check or a port scan.",
    "limit": "The node has reached one of its limits.",
    "full": "The queue or store is full. Consume the waiting messages, or raise the limit.",
    "unavailable": "The node is starting or stopping, or a service is down. Clients retry automatically.",
    "page": "Add the page's origin to the listener's `websocket.origins`, or start the node with `--allow-origin`.",
    "key": "Use a key listed in `api.keys`. Create one with `relay key api`.",
}


class RejectionLog:
    """A node's most recent rejections, in at most ``count_max`` rows.

    Args:
        wall: Returns the Unix time in seconds.
        clock: The clock that is used to rate-limit log messages. If it is None, rejections are not logged.
    """

    def __init__(self, wall: Callable[[], float], count_max: int, clock: SecondsClock | None = None) -> None:
        self._log_throttle = None if clock is None else LogThrottle(clock, LOG_PERIOD_S)
        self._wall = wall
        self._rows: BoundedTable[tuple[str, ...], RefusalShown] = BoundedTable(count_max)
        self._claimed_keys: dict[tuple[str, ...], None] = {}  # the rows of failed logins, oldest first
        self._number = 0

    def resize(self, count_max: int) -> None:
        """Change the maximum number of rows. The next rejection evicts any excess."""
        self._rows.size_max = count_max

    def __iter__(self) -> Iterator[RefusalShown]:
        """Iterate over the rows, newest first."""
        return reversed(self._rows.values())

    def request(self, session: Session, message: Message, error: RelayError) -> None:
        """Record a request that was answered with an error."""
        if isinstance(session, InternalSession) and session.is_for_api and not message.get(FROM_BROKER):
            return
        name = message.name
        kind = kinds.KINDS.get(message.kind, "")
        if message.kind == kinds.PUSH and message.get(kinds.QUEUE):
            name = message.get(kinds.QUEUE)
            kind = "enqueue"

        peer = session.peer
        self.record(
            "request",
            error.label,
            str(error),
            name=name,
            kind=kind,
            hint=HOOK_HINT if isinstance(error, DeniedByHook) else "",
            user=session.user,
            session=session.id,
            realm=session.realm.name,
            address="" if peer is None else peer.address,
            listener="" if peer is None else peer.listener,
        )

    def message(
        self,
        label: str,
        text: str,
        listener: str,
        kind: int = 0,
        name: str = "",
        identity: Identity | None = None,
        address: str = "",
        logged: bool = False,
    ) -> None:
        """Record a message that a protocol adapter rejected or dropped without involving the core."""
        self.record(
            "request",
            label,
            text,
            name=name,
            kind=kinds.KINDS.get(kind, ""),
            address=address,
            listener=listener,
            user="" if identity is None else identity.user,
            realm="" if identity is None else identity.realm,
            logged=logged,
        )

    def connection(
        self, peer: IPeer, session: Session | None, reason: int, text: str, claim: LoginClaim = NO_CLAIM
    ) -> None:
        """Record a closed connection, unless it was closed for an ordinary reason."""
        if reason in ORDINARY_CLOSE_REASONS:
            return

        session_fields = {"user": claim.user, "client_id": claim.client_id}
        if session is not None:
            session_fields = {"user": session.user, "session": session.id, "realm": session.realm.name}
        label = kinds.CLOSE_REASONS[reason][0]
        self.record(
            "connection", label, text, address=peer.address, listener=peer.listener, logged=False, **session_fields
        )

    def arrival(self, address: str, listener: str, reason: int) -> None:
        """Record a connection that admission control closed immediately."""
        text = {
            kinds.LIMIT: "too many connections, from this address or in total",
            kinds.UNAUTHORIZED: "this address may not connect (see the listener's allow and deny settings)",
        }.get(reason, "the node is stopping")
        self.record("connection", kinds.CLOSE_REASONS[reason][0], text, address=address, listener=listener)

    def record_invalid_key(self, address: str, text: str) -> None:
        """Record an invalid API key."""
        self.record("key", "unauthenticated", text, address=address)

    def origin_recorder(self, listener: str) -> Callable[[str, str, str], None]:
        """Return a callback that records the cross-origin requests rejected by ``listener``."""

        def record(address: str, origin: str, text: str) -> None:
            self.record("page", "unauthorized", text, name=origin, address=address, listener=listener)

        return record

    def record(
        self,
        what: RejectionKind,
        label: str,
        text: str,
        *,
        name: str = "",
        kind: str = "",
        hint: str = "",
        user: str = "",
        client_id: str = "",
        session: str = "",
        realm: str = "",
        address: str = "",
        listener: str = "",
        logged: bool = False,
    ) -> None:
        """Record a rejection.

        Args:
            label: The error's name.
            name: The channel or other target involved.
            hint: The suggested fix, if the general one for ``label`` does not apply.
            logged: Whether the caller writes its own line to the log.
        """
        now_ms = int(self._wall() * 1000)
        text = redact(text[: 2 * TEXT_CHARS_MAX])[:TEXT_CHARS_MAX]
        # A rejected client chose these, and their length may be the very reason for the rejection.
        name = name[:NAME_BYTES_MAX]
        user = user[:NAME_BYTES_MAX]
        realm = realm[:NAME_BYTES_MAX]

        suppressed = None
        if not logged and self._log_throttle is not None:
            suppressed = self._log_throttle.check((what, label, kind))
        if suppressed is not None:
            log.info(
                "{subject} rejected ({label}): {text!r}; name {name!r}, user {user!r}, "
                "address {address}{client}{others}",
                client=f", client ID {client_id!r}" if client_id else "",
                subject=kind or what,
                label=label,
                text=text,
                name=name,
                user=user,
                address=address or "local",
                others=suppressed_suffix(suppressed),
            )

        # A name that is only claimed does not identify a client, so the address still counts.
        is_claimed = what == "connection" and not session and bool(user or client_id)
        source = (user, client_id, address) if is_claimed else (user or address,)
        key = (what, label, text, name, realm, *source)
        if is_claimed:
            self._limit_claimed_rows(key)
        previous = self._rows.pop(key, None)
        if previous is not None:
            hint = previous.cure
        self._number += 1

        self._rows[key] = RefusalShown(
            number=self._number,
            what=what,
            error=label,
            text=text,
            kind=kind,
            name=name,
            cure=hint or suggest_fix(what, label, text),
            user=user,
            client_id=client_id,
            session=session,
            realm=realm,
            address=address,
            listener=listener,
            count=1 if previous is None else previous.count + 1,
            at_ms=now_ms,
            first_at_ms=now_ms if previous is None else previous.first_at_ms,
        )

    def _limit_claimed_rows(self, key: tuple[str, ...]) -> None:
        """Keep failed logins to half of the rows, because a client can give a new name with each attempt."""
        self._claimed_keys.pop(key, None)
        while len(self._claimed_keys) >= max(1, self._rows.size_max // 2):
            oldest = next(iter(self._claimed_keys))
            del self._claimed_keys[oldest]
            self._rows.pop(oldest, None)
        self._claimed_keys[key] = None


def hint_for_api(error: RelayError, *, has_key: bool) -> str:
    """Suggest how to fix a rejection by the admin API, or return "" if the advice for clients applies."""
    if error.label == "too_large":
        return "Send less in one request, or raise `api.request_bytes_max`."
    if error.label == "denied" and has_key and RESERVED_NAME_TEXT not in str(error):
        return "Change the key's `role`, `realm` or `names` in `api.keys`, or use another key."
    return ""


def suggest_fix(what: str, label: str, text: str) -> str:
    """Suggest how to fix a rejection, or return "" if there is no general advice."""
    if RESERVED_NAME_TEXT in text:
        return "Choose another name."
    if DENY_TEXT in text:
        return DENY_HINT
    if label in ("unauthorized", "unauthenticated", "unavailable"):
        if _WRONG_SIGNATURE.search(text):
            return WRONG_SIGNATURE_HINT
        if WRONG_REALM_TEXT in text:
            return WRONG_REALM_HINT
        if _REVOKED.search(text):
            return REVOKED_HINT
    setting = _SETTING.search(text)
    if setting is not None and label in ("limit", "full", "rate") and what != "page":
        return f"If this is normal use, raise `{setting[0]}`. Otherwise check what the client is doing."
    return HINTS.get(what if what in ("page", "key") else label, "")
