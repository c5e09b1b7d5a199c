"""Decides which sessions have a budget, and charges their requests to it.

``Session.budget_owner`` is None unless the session is metered, so that is all that other sessions' requests look at.

A reload that changes ``bytes_per_hour_max`` gives every user the whole new amount. A changed ``frame_bytes_max``
applies to decompressed bodies at once, and to frames from the next login. Subscriptions that the server makes or
restores count towards ``patterns_max``, but are never refused. Calls to relay's own ``$`` procedures are not counted.
Nor are those to a plugin's handler with a fixed name, unless an in-process client has registered it.
"""

from __future__ import annotations

from collections import defaultdict
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from relay import errors
from relay.core.authorization import TargetKind, allows_everything, is_allowed, is_fixed_channel
from relay.core.budgets.backlogs import BacklogAllowances, paused_outbox
from relay.core.budgets.calls import OpenCalls
from relay.core.budgets.refusals import RefusalCounts
from relay.core.budgets.storage import RECOVERY_S, StorageUsage
from relay.core.realm_limits import count_clients, describe_stored_sessions
from relay.util.addresses import client_network
from relay.util.bounded_table import BoundedTable
from relay.wire import filters, kinds
from relay.wire.binary import encode_frame
from relay.wire.internode import MeteredSender
from relay.wire.size_limits import BUDGET_LIMIT

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from relay.config import ChannelRule
    from relay.core.hub import Hub
    from relay.core.identity import Identity
    from relay.core.sessions.session import Session
    from relay.wire.message import Message

API_KEY_SOURCES: Final = ("api", "api-session")
GUEST_SOURCES: Final = ("anonymous", "anonymous-approved")
OVERHEAD_BYTES: Final = 128
"""What the stores charge for a message in addition to its frame."""
STORING_USERS_MAX: Final = 100_000
"""How many users' storage a process remembers. Beyond it, the least recently active one starts afresh."""


class BudgetOwner(NamedTuple):
    """Whose budget a session uses: that of a user, or else that of the guests in a network."""

    realm: str
    user: str
    network: str = ""

    def __str__(self) -> str:
        who = f"user {self.user!r}" if self.user else f"the guests at {self.network or 'an unknown address'}"
        return f"{who} in realm {self.realm!r}"


class UserBudgets:
    """Applies ``user_budget`` to the sessions of one process."""

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self.refusals = RefusalCounts()
        self._sessions: dict[BudgetOwner, set[Session]] = {}
        self._calls: defaultdict[BudgetOwner, OpenCalls] = defaultdict(OpenCalls)
        self._backlogs = BacklogAllowances()
        # This outlives the sessions, or reconnecting would renew a budget. The least recently charged comes first.
        self._storage: BoundedTable[BudgetOwner, StorageUsage] = BoundedTable(STORING_USERS_MAX)

    # --- sessions -----------------------------------------------------------------------------------------------------

    def owner_of(self, identity: Identity, address: str) -> BudgetOwner | None:
        """Return whose budget a client with this identity and address uses, or None if it has none."""
        if self._hub.config.user_budget is None or identity.is_helper or identity.source_kind in API_KEY_SOURCES:
            return None
        if allows_everything(identity.permissions, "unmetered"):
            return None
        # A guest can claim any name. For other clients, the credential's user counts, which ``bind`` does not change.
        if identity.owner and identity.source_kind not in GUEST_SOURCES:
            return BudgetOwner(identity.realm, identity.owner)
        return BudgetOwner(identity.realm, "", client_network(address))

    def check_session_count(self, owner: BudgetOwner | None, other_sessions: int = 0) -> None:
        """Raise ``LimitExceeded`` unless ``owner`` may have another session, beside those in other processes."""
        settings = self._hub.config.user_budget
        if owner is None or settings is None:
            return
        local_max = settings.sessions_max - other_sessions
        sessions = self._sessions.get(owner, ())
        if count_clients(sessions, local_max) >= local_max:
            self._record_refusal(owner)
            raise errors.LimitExceeded(
                f"{owner} may have {settings.sessions_max} sessions (user_budget.sessions_max); "
                f"try again when one has ended{describe_stored_sessions(sessions, other_sessions)}"
            )

    def assign(self, session: Session) -> None:
        """Set the session's ``budget_owner``. Call this whenever its identity, its peer or the settings change."""
        if session.is_in_process or self._hub.sessions.get(session.id) is not session:
            return
        previous = session.budget_owner
        owner = self.owner_of(session.identity, "" if session.peer is None else session.peer.address)
        dialect = None if session.peer is None else session.peer.machine
        if dialect is not None and dialect.wills_change and (owner or previous):
            dialect._check_will = partial(self.check_will, owner, session.identity)

        # A guest's session stays with its first address. Otherwise, moving it would make room for another one there.
        if owner is not None and not owner.user and previous is not None and previous.network:
            return
        if owner == previous:
            return

        self.release(session)
        session.budget_owner = owner
        if owner is not None:
            self._sessions.setdefault(owner, set()).add(session)

    def release(self, session: Session) -> None:
        """Stop counting a session. It keeps its ``budget_owner``, because its will may still be published."""
        owner = session.budget_owner
        if owner is None:
            return
        sessions = self._sessions[owner]
        sessions.remove(session)
        if not sessions:
            del self._sessions[owner]
            self._calls.pop(owner, None)

    def expire(self, now_s: float) -> None:
        """Forget the users whose budgets have recovered, and old refusals."""
        self.refusals.expire(now_s)
        self._backlogs.expire(now_s)
        while self._storage:
            oldest = next(iter(self._storage.values()))
            if now_s - oldest.charged_at_s < RECOVERY_S:
                break
            self._storage.popitem(last=False)

    # --- requests -----------------------------------------------------------------------------------------------------

    def frame_limit_of(self, session: Session) -> int | None:
        """Return the budget's limit on the session's messages, or None unless it is lower than the node's."""
        config = self._hub.config
        if session.budget_owner is None or config.user_budget is None:
            return None
        bytes_max = config.user_budget.frame_bytes_max
        return bytes_max if bytes_max is not None and bytes_max < config.limits.frame_bytes_max else None

    def limit_frames(self, session: Session) -> None:
        """Make the session's new connection refuse a message above ``frame_limit_of``, before it decodes it."""
        bytes_max = self.frame_limit_of(session)
        decoder = None if session.peer is None else session.peer.decoder
        if bytes_max is not None and decoder is not None:
            decoder.frame_bytes_max = bytes_max
            decoder.limit_name = BUDGET_LIMIT

    def check_unwrapped_size(self, session: Session, message: Message) -> None:
        """Raise ``FilterError`` if undoing the filters of ``message`` would take its body above ``frame_limit_of``."""
        bytes_max = self.frame_limit_of(session)
        if bytes_max is None:
            return
        try:
            filters.unwrap(
                message.body, message.get(kinds.FILTERS), self._hub.config.limits.inflate_ratio_max, bytes_max
            )
        except errors.FilterError as error:
            raise errors.FilterError(f"{error}; a user's body must be valid, and fit in {BUDGET_LIMIT}") from None

    def check_pattern_count(self, session: Session, count_patterns: Callable[[Session], int]) -> None:
        """Raise ``LimitExceeded`` unless the session's user may subscribe to another pattern or group."""
        settings = self._hub.config.user_budget
        owner = session.budget_owner
        if owner is None or settings is None or not settings.patterns_max:
            return
        if sum(map(count_patterns, self._sessions.get(owner, ()))) >= settings.patterns_max:
            self._record_refusal(owner)
            raise errors.LimitExceeded(
                f"the sessions of {owner} may together subscribe to {settings.patterns_max} patterns and groups "
                "(user_budget.patterns_max); unsubscribe from one, or subscribe to channels by name"
            )

    def charge_publication(
        self, session: Session, rule: ChannelRule, request: Message, event: Message, is_will: bool
    ) -> None:
        """Charge a metered session's publication, if it will be stored. Raises ``Denied`` or ``LimitExceeded``."""
        if _is_stored(rule, request) and _is_metered(session.identity, "channel", request.name):
            if _is_retained(rule, request):
                self.check_retaining(session.budget_owner, session.identity, rule, request)
            size = len(encode_frame(event))
            if request.fields is not None:
                # A history also stores the idempotency key, which is not a part of the event.
                size += len(request.fields.get(kinds.IDEMPOTENCY_KEY, "").encode())
            self._charge_storage(session, ("channel", request.name), size, is_will)

    def check_retaining(
        self, owner: BudgetOwner | None, identity: Identity, rule: ChannelRule, request: Message
    ) -> None:
        """Raise ``Denied`` if a publication would set a last value on a channel that a metered client has chosen."""
        if owner is None or not _is_retained(rule, request) or not _is_stored(rule, request):
            return
        channel = request.name
        if rule.pattern == channel or not _is_metered(identity, "channel", channel):
            return
        if not is_fixed_channel(identity.permissions, owner.user, channel):
            self._record_refusal(owner)
            raise errors.Denied(
                f"retained messages never expire, so user_budget allows one on {channel} only if the permission "
                "`publish` names that channel without a wildcard, or `unmetered` covers it"
            )

    def check_will(self, owner: BudgetOwner | None, identity: Identity, will: Message) -> None:
        """Raise ``Denied`` if ``check_retaining`` would refuse ``will`` when it is due, and nobody could be told."""
        if owner is not None:
            self.check_retaining(owner, identity, self._hub.channel_rule(will.name), will)

    def charge_push(self, session: Session, message: Message) -> None:
        """Charge a metered session's push that goes into a queue or an inbox. Raises ``LimitExceeded``."""
        settings = self._hub.config.user_budget
        kind, name = _target_of_push(message)
        if settings is None or not _is_metered(session.identity, kind, name):
            return
        delay_s = message.get(kinds.DELIVER_AT, 0) / 1000 - self._hub.unix_time()
        if kind == "user" and delay_s >= settings.inbox_ttl_s:
            raise errors.LimitExceeded(
                f"a user's push is deleted after {settings.inbox_ttl_s:.0f} s (user_budget.inbox_ttl_s); "
                "choose an earlier deliver_at"
            )
        size = len(encode_frame(message)) + len(session.sender.binary)
        self._charge_storage(session, (kind, name), size, is_will=False)

    def describe_sender(self, session: Session, message: Message) -> MeteredSender | None:
        """Return what a queue's leader must know about a metered session's push, or None if the push is exempt."""
        settings = self._hub.config.user_budget
        if settings is None or not _is_metered(session.identity, *_target_of_push(message)):
            return None
        return MeteredSender(str(session.budget_owner), settings.inbox_ttl_s)

    def charge_call(self, session: Session, message: Message, procedure: str = "") -> None:
        """Count a metered session's call until it has been answered. Raises ``LimitExceeded``.

        A call to a user or a session has no ``procedure``, so its name cannot exempt it.
        """
        settings = self._hub.config.user_budget
        owner = session.budget_owner
        if settings is None or owner is None:
            return
        if procedure and not _is_metered(session.identity, "procedure", procedure):
            return
        try:
            self._calls[owner].add(settings, session, message.seq, len(message.body))
        except errors.LimitExceeded:
            self._record_refusal(owner)
            raise

    def name_for(self, session: Session, procedure: str = "") -> str:
        """Return the name under which ``charge_backlogs`` counts a session's push or call, or "" if it is exempt."""
        if session.budget_owner is None or (procedure and not _is_metered(session.identity, "procedure", procedure)):
            return ""
        return str(session.budget_owner)

    def charge_backlogs(self, budget_name: str, receivers: Iterable[Session], message: Message) -> None:
        """Charge an unstored push or a call for each receiver that has fallen behind. Raises ``LimitExceeded``."""
        if not budget_name:
            return
        for receiver in receivers:
            outbox = paused_outbox(receiver)
            if outbox is None:
                continue
            # The overhead also pays for the frame that may cancel a call, which is never refused.
            size = len(encode_frame(message)) + OVERHEAD_BYTES
            now_s = self._hub.clock.seconds()
            try:
                self._backlogs.charge(budget_name, receiver.id, outbox, size, now_s)
            except errors.LimitExceeded:
                self.refusals.record(budget_name, now_s)
                raise

    def _charge_storage(self, session: Session, target: tuple[str, str], frame_bytes: int, is_will: bool) -> None:
        settings = self._hub.config.user_budget
        owner = session.budget_owner
        if settings is None or owner is None:
            return

        now_s = self._hub.clock.seconds()
        usage = self._storage.get(owner)
        if usage is None:
            usage = self._storage[owner] = StorageUsage(settings, now_s)
        self._storage.move_to_end(owner)

        try:
            usage.charge(settings, target, frame_bytes + OVERHEAD_BYTES, now_s, is_will)
        except errors.LimitExceeded:
            self._record_refusal(owner)
            raise

    def _record_refusal(self, owner: BudgetOwner) -> None:
        self.refusals.record(str(owner), self._hub.clock.seconds())


def _is_metered(identity: Identity, kind: TargetKind, name: str) -> bool:
    permissions = identity.permissions
    # Most clients have no such list. Asking their shared rule about each name would only churn its cache.
    return not permissions.permit.unmetered or not is_allowed(permissions, "unmetered", kind, name)


def _is_retained(rule: ChannelRule, request: Message) -> bool:
    if rule.retained or request.flags & kinds.RETAINED:
        return True
    return rule.history is not None and rule.history.retained


def _is_stored(rule: ChannelRule, request: Message) -> bool:
    """Return whether a publication takes space. Without a history, an empty one only deletes the last value."""
    if rule.history is not None:
        return request.fields is None or request.fields.get(kinds.AUDIENCE) is None
    return _is_retained(rule, request) and bool(request.body)


def _target_of_push(message: Message) -> tuple[TargetKind, str]:
    queue = message.get(kinds.QUEUE)
    return ("user", message.get(kinds.USER)) if queue is None else ("queue", queue)
