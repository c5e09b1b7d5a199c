"""Enqueues pushes: chooses the queue and builds the record to store.

    push to a queue                 ──▶ that queue
    push to a user, level 1 or 2    ──▶ the user's inbox
    push to a user, no level        ──▶ the inbox, if the ``pushes`` rule for the message's name requires it

A push is a one-way direct message. Its *level* is its delivery guarantee: 0 for at most once, 1 for at least once and 2
for exactly once. An *inbox* is a queue that belongs to one user.

The reply is sent once the message is stored. Its ``offset`` is the message's number in the queue.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final
from zlib import crc32

from relay import errors
from relay.config import Config
from relay.core.auth.grant import check_user
from relay.core.authorization import authorize
from relay.core.frame_order import QUEUE, FrameSequencer
from relay.core.hub import FORWARDED_FLAGS
from relay.core.idempotency import KEY_BYTES_MAX, check_key, digest_of
from relay.core.queues.cluster.requests import OWN_KEY
from relay.core.queues.inbox_events import report_if_offline
from relay.core.queues.registry import INBOX, is_inbox
from relay.core.queues.tracking.labels import require_shared_queues
from relay.core.timestamps import SECONDS_MAX, SECONDS_MIN, check_ms
from relay.interfaces.last_runs import LAST_RUN_KEY, describe_run
from relay.interfaces.records import PRIORITIES, PRIORITY_DEFAULT, QueuePut
from relay.wire import kinds, names
from relay.wire._publish_fields import FOLLOWS
from relay.wire.binary import encode_frame
from relay.wire.internode import USER, MeteredSender, Target
from relay.wire.job_tracking import TRACKING_LABEL
from relay.wire.message import Message, Sender

if TYPE_CHECKING:
    from relay.config.queues import QueueRule
    from relay.core.hub import Hub
    from relay.core.queues.registry import QueueRegistry
    from relay.core.sessions.session import Session

AT_MOST_ONCE: Final = 0
AT_LEAST_ONCE: Final = 1
EXACTLY_ONCE: Final = 2

OVERRIDING_FIELDS: Final = frozenset((kinds.LEVEL, kinds.QUEUE, kinds.SESSION, kinds.DEVICE))
"""The rules in ``pushes`` do not apply to a push that has one of these fields."""
TIME_MS_MAX: Final = 2**53 - 1
PUSHES_KNOWN_MAX: Final = 10_000
"""Maximum number of push names whose inbox policy is cached."""


def inbox_of(user: str) -> str:
    """Return the name of a user's inbox in the store. It ends with the unmodified user name, so it is unique."""
    return f"{INBOX}.{user}"


def scoped_keys(session: Session, message: Message) -> tuple[str, str]:
    """Return the stored forms of a push's idempotency key, and of its reference to an earlier one. Each may be "".

    Keys are scoped to the user, and shared by that user's sessions.
    """
    key = message.get(kinds.IDEMPOTENCY_KEY, "")
    check_key(key)
    follows = message.get(FOLLOWS, "")
    return key and f"{session.user}\n{key}", follows and f"{session.user}\n{follows}"


def finish_push(session: Session, message: Message, sequencer: FrameSequencer, put: QueuePut) -> None:
    """Reply to a session's push, for which the store has reported ``put``, and let its later frames continue."""
    hub = session.hub

    def reply(error: errors.RelayError | None) -> None:
        if error is not None:
            hub.send_error(session, Message(kinds.PUSH, message.name, seq=message.seq), error)
        elif message.seq:
            fields = {kinds.OFFSET: put.number}
            if put.repeated:
                fields[kinds.REPEATED] = True
            hub.send_reply(session, message.seq, fields)

    reported = report_if_offline(hub, message, session.sender, put)
    if reported is None:
        reply(put.error)
    else:
        reported.addCallback(reply)
    # This must not wait for the report, which may need a receipt from a connection that the sequencer has paused.
    sequencer.end_writes(session)


class EnqueueHandler:
    """Stores pushes in queues.

    ``sequencer`` is the ``FrameSequencer`` that delays a session's later frames until the session's pushes have been
    stored.
    """

    def __init__(self, hub: Hub, registry: QueueRegistry, sequencer: FrameSequencer) -> None:
        self._hub = hub
        self._registry = registry
        self._config: Config | None = None
        self._policies: dict[str, str] = {}
        self._sequencer = sequencer

    def queue_for(self, session: Session, message: Message) -> str | None:
        """Return the stored name of the queue for a push, or None if it should not be queued.

        Raises ``BadBody``, ``BadName``, ``Denied`` or ``Unsupported``.
        """
        fields = message.fields
        # Fast path: a push without a target goes to a procedure.
        if fields is None:
            return None

        queue = fields.get(kinds.QUEUE)
        level = fields.get(kinds.LEVEL)
        lacks_key = level == EXACTLY_ONCE and not fields.get(kinds.IDEMPOTENCY_KEY)
        if level is not None and (level > EXACTLY_ONCE or lacks_key):
            raise errors.BadBody("level must be 0, 1 or 2; 2 needs an idempotency_key")

        if queue is not None:
            names.check_name(queue)
            names.refuse_own(queue)
            authorize(session, "enqueue", "queue", queue)
            if TRACKING_LABEL in fields.get(kinds.METADATA, ()):
                require_shared_queues(self._hub.stores)
            return str(queue)

        user = fields.get(kinds.USER)
        if user is None or kinds.SESSION in fields:
            if level:
                raise errors.Unsupported("level 1 and 2 need a queue or a user as target")
            return None
        if kinds.DEVICE in fields:
            if level:
                raise errors.Unsupported(
                    "level 1 and 2 need a user as target, without a device: an inbox belongs to the user"
                )
            return None

        if level is None and not self._hub.config.pushes:
            return None
        if level == AT_MOST_ONCE or (level is None and not self._rule_requires_inbox(session, message, user)):
            return None
        authorize(session, "push", "user", user)
        check_user(user)
        return inbox_of(user)

    def has_away_rule(self, message: Message) -> bool:
        """Return whether the rule ``inbox: away`` applies to a push."""
        fields = message.fields or {}
        is_for_user = kinds.USER in fields and OVERRIDING_FIELDS.isdisjoint(fields)
        return is_for_user and self._inbox_policy(message.name) == "away"

    def _rule_requires_inbox(self, session: Session, message: Message, user: str) -> bool:
        """Return whether a rule in ``pushes`` sends this push straight to the user's inbox."""
        policy = self._inbox_policy(message.name)
        if policy != "away":
            return policy == "always"
        if any(each.peer is not None and each.can_receive(message) for each in session.realm.users.get(user, ())):
            return False
        peers = self._hub.remote_nodes
        return peers is None or not peers.find_possible(session.realm.name, Target(USER, user))

    def _inbox_policy(self, name: str) -> str:
        config = self._hub.config
        if config is not self._config or len(self._policies) >= PUSHES_KNOWN_MAX:
            self._config = config
            self._policies.clear()
        policy = self._policies.get(name)
        if policy is None:
            policy = next((rule.inbox for rule in config.pushes if names.matches(rule.pattern, name)), "never")
            self._policies[name] = policy
        return policy

    def put(self, session: Session, message: Message, name: str) -> None:
        """Enqueue a session's push, and reply once it is stored."""
        hub = self._hub
        key, follows = scoped_keys(session, message)
        metered = None if session.budget_owner is None else hub.budgets.describe_sender(session, message)
        done = partial(finish_push, session, message, self._sequencer)
        realm = session.realm.name
        self.store(realm, name, message, session.sender, key, done, by=session, metered=metered, follows=follows)
        self._sequencer.begin_writes(session, QUEUE)

    def store(
        self,
        realm: str,
        name: str,
        message: Message,
        sender: Sender | None,
        key: str,
        done: Callable[[QueuePut], None],
        key_s: float = 0.0,
        by: Session | None = None,
        metered: MeteredSender | None = None,
        follows: str = "",
    ) -> None:
        """Store ``message`` in the queue with stored name ``name``, and call ``done(put)`` with the result.

        Raises ``BadBody``, ``BadName``, ``LimitExceeded``, ``Full`` or ``Unsupported``, in which case nothing is
        stored.
        """
        hub = self._hub
        hub.channel_rule(message.name)
        to_store = Message(
            kinds.PUSH,
            message.name,
            message.body,
            message.codec,
            message.flags & FORWARDED_FLAGS,
            0,
            hub.forwarded_fields(message.fields, by=by),
            sender,
        )

        registry = self._registry
        queue = registry.find(realm, name)
        rule = registry.rule(name) if queue is None else queue.rule
        put = self._build_put(realm, name, rule, message, encode_frame(to_store), key, key_s)
        put.follows = follows
        if metered is None:
            registry.put(registry.get(realm, name) if queue is None else queue, put, done)
        else:
            self._put_metered(put, metered, done)

    def _put_metered(self, put: QueuePut, sender: MeteredSender, done: Callable[[QueuePut], None]) -> None:
        """Store the message of a sender that has a budget, leaving room for the others."""
        registry = self._registry
        if is_inbox(put.queue):  # A job must not be lost, so only pushes to users expire.
            # Unlike a ``ttl_ms``, this includes the delay, during which the message takes room too.
            latest_ms = put.at_ms + int(sender.inbox_ttl_s * 1000)
            put.expires_ms = min(put.expires_ms or latest_ms, latest_ms)
        if registry.find(put.realm, put.queue) is None:
            registry.check_room_for_metered_sender()
        registry.put(registry.get(put.realm, put.queue), put, done, sender)

    def _build_put(
        self, realm: str, name: str, rule: QueueRule, message: Message, frame: bytes, key: str, key_s: float
    ) -> QueuePut:
        get = message.get
        due_ms = check_ms("deliver_at", get(kinds.DELIVER_AT, 0))
        if due_ms:
            self._hub.clock_watch.check()
        now_ms = self._registry.now_ms()
        if 0 < due_ms < SECONDS_MIN < SECONDS_MAX < now_ms:
            raise errors.BadBody(f"deliver_at must be Unix time in ms; {due_ms} is a delay, or of a clock not set")
        if due_ms <= now_ms:
            due_ms = 0
        elif due_ms - now_ms > rule.delay_s_max * 1000:
            raise errors.LimitExceeded(
                f"deliver_at may be at most {rule.delay_s_max:g} s ahead (delay_s_max in the queue's rule)"
            )

        priority: int = get(kinds.PRIORITY, PRIORITY_DEFAULT)
        if priority >= PRIORITIES:
            raise errors.BadBody(f"priority must be 0 to {PRIORITIES - 1}")
        ordering_key = get(kinds.ORDERING_KEY, "")
        if len(ordering_key.encode()) > KEY_BYTES_MAX:
            raise errors.BadBody(f"ordering_key may have at most {KEY_BYTES_MAX} bytes")

        ttl_ms: int = get(kinds.TTL_MS, 0)
        ttl_ms_max = int(rule.ttl_s * 1000)
        if ttl_ms_max and (not ttl_ms or ttl_ms > ttl_ms_max):
            ttl_ms = ttl_ms_max
        expires_ms = min((due_ms or now_ms) + ttl_ms, TIME_MS_MAX) if ttl_ms else 0

        key_until_ms = now_ms + int(max(rule.idempotency_s, key_s) * 1000) if key else 0
        quota_bytes = self._hub.config.store.user_bytes_max if name.startswith(f"{INBOX}.") else 0
        put = QueuePut(
            realm, name, frame, now_ms, due_ms, expires_ms, priority, ordering_key, key, key_until_ms, quota_bytes
        )
        if key.startswith(LAST_RUN_KEY):
            describe_run(put)
        elif key:
            put.digest = digest_of(self._hub, message)
            metadata = get(kinds.METADATA, ())
            if TRACKING_LABEL in metadata and not key.startswith(OWN_KEY):
                # A repetition with another handle is a conflict, because that handle would call the job gone.
                put.digest ^= crc32(metadata[TRACKING_LABEL].encode())
        return put
