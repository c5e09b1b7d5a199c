"""Publications of channels that keep history: stored first, then delivered and answered.

    publish ─▶ Append ─┬─ memory:  stored before the method returns
                       └─ durable: the appends of a turn as one batch ─▶ store ─▶ synced ─▶ done
    done ─▶ event with offset and epoch ─▶ deliver ─▶ the publisher's answer          in the order of offsets

Promise: no event and no answer of a durable channel leaves before the store said that it is safe. A publication that
was stored before under the same idempotency key is answered with that one's offset, and not delivered again. An
error's ``outcome`` says whether the publication may be there all the same.

What is stored is the event as a frame of the binary form, without offset and epoch (``relay.interfaces.records``);
``no_echo`` stays on it, so that a publisher does not get back from the history what it asked not to be sent.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from twisted.internet.defer import Deferred
from twisted.logger import Logger

from relay import errors
from relay.config import ChannelRule
from relay.config.history import ChannelHistory
from relay.core.channels.event_filters import choose, receivers
from relay.core.channels.last_values import LastValueCache
from relay.core.channels.shared_subscriptions import SharedSubscriptions
from relay.core.frame_order import HISTORY, FrameSequencer
from relay.core.idempotency import check_key, digest_of
from relay.core.internode.outbound import NOBODY, answer_with, publish_elsewhere
from relay.interfaces import IEventHistory, IHistory, ISharedHistory
from relay.interfaces.records import HistoryAppend, HistoryResult, Publication, Retention
from relay.wire import kinds
from relay.wire.binary import decode_frame, encode_frame
from relay.wire.message import Fields, Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session

log = Logger(namespace="relay.core.histories")

TTL_MS_MAX: Final = 100 * 366 * 24 * 3600 * 1000
"""A publication that lives longer than a century has no end; the sum with the time stays a number of 63 bits."""
PLANS_MAX: Final = 10_000
"""Channels whose limits are remembered; the memory is emptied when it is full."""


_LOOKED_AT: Final = kinds.NO_ECHO | kinds.RETAINED


class HistoryPolicy:
    """How a channel's publications are kept: its rule, made ready."""

    __slots__ = ("durable", "keep", "options", "retention", "rule", "shared", "store", "ttl_ms")

    def __init__(self, rule: ChannelRule, options: ChannelHistory, apart: bool = False) -> None:
        self.rule = rule
        self.options = options
        self.store: IHistory | None = None
        self.keep: Callable[[str, Message, int, Retention], None] | None = None
        """Its store's, when that takes events as they are, and nothing of the rule changes what is stored."""
        self.durable = apart or options.kind != "memory"
        """Stored later, and not delivered before."""
        self.shared = False
        """One history for all nodes: its store tells each of them what was stored (``HistoryManager.told``)."""
        self.retention = Retention(options.messages_max, options.bytes_max, int(options.age_s_max * 1000))
        self.ttl_ms = int(options.ttl_s * 1000)


class PendingPublish:
    """A durable publication under way: what is to be done when it is stored."""

    __slots__ = ("arrived", "deferred", "event", "message", "policy", "publisher", "shared", "size", "skip")

    def __init__(
        self, event: Message, message: Message, publisher: Session | None, skip: Session | None,
        policy: str | None, arrived: bool,
    ) -> None:  # fmt: skip
        self.arrived = arrived
        self.event = event
        self.message = message
        self.publisher = publisher
        self.skip = skip
        self.policy = policy
        self.shared = False
        self.size = 0
        self.deferred: Deferred[int] | None = None


class HistoryManager:
    """One per node. ``memory``, ``durable``, ``shared`` give the stores, which need not be opened before; None where
    there is none. ``last_values`` are told of those that are publications here, and ``groups`` share what is published.
    ``node``, ``start``: name the node and this start of it, for ``beginning``. ``apart``: the store in memory, too, is
    another process's."""

    def __init__(
        self,
        hub: Hub,
        behind: FrameSequencer,
        memory: Callable[[], IHistory] | None = None,
        durable: Callable[[], IHistory] | None = None,
        node: str = "",
        start: str = "",
        shared: Callable[[], IHistory | None] = lambda: None,
        apart: bool = False,
    ) -> None:
        self._hub = hub
        self.last_values = LastValueCache(hub, behind)
        self.groups = SharedSubscriptions(hub)
        self._stores = {"memory": memory, "durable": durable, "redis": shared}
        self._beginnings = {"memory": f"-{start}", "durable": f"-{node}", "redis": "-"}
        self._behind = behind
        self._apart = apart
        self.waiting_bytes = 0
        self.batches = 0
        """Batches of the durable store under way."""
        self._batches: dict[IHistory, list[HistoryAppend]] = {}
        self._plans: dict[str, HistoryPolicy] = {}
        self._skipped: dict[tuple[str, str], None] = {}
        """Realm and name of channels whose members have missed something, until these are sent away."""

    def plan(self, name: str) -> HistoryPolicy | None:
        """How the channel ``name`` is kept; None: it is not. Raises ``BadName``."""
        rule = self._hub.rule(name)
        plan = self._plans.get(name)
        if plan is None or plan.rule is not rule:
            if rule.history is None:
                return None
            if len(self._plans) >= PLANS_MAX:
                self._plans.clear()
            plan = self._plans[name] = HistoryPolicy(rule, rule.history, self._apart)
        return plan

    def store(self, plan: HistoryPolicy) -> IHistory:
        """Where it is kept. Raises ``Unavailable``."""
        if plan.store is None:
            give = self._stores[plan.options.kind]
            store = None if give is None else give()
            if store is None:
                raise errors.Unavailable("this node has no store for this channel")
            plan.store = store
            plan.shared = ISharedHistory.providedBy(store)
            options = plan.options
            retained = options.retained or plan.rule.retained
            simple = plan.rule.echo and not (plan.durable or options.ttl_s or retained or plan.rule.timestamp)
            if simple and IEventHistory.providedBy(plan.store):
                plan.keep = plan.store.keep
        return plan.store

    def beginning(self, plan: HistoryPolicy, page: HistoryResult) -> str:
        """The epoch that stands for "nothing was published yet": it ends with whatever may forget publications."""
        beginning = self._beginnings[plan.options.kind]
        return f"{beginning}.{page.forgotten}" if page.forgotten else beginning

    # --- publishing -----------------------------------------------------------------------------------------------

    def kept(self, realm: str, rule: ChannelRule, event: Message, message: Message) -> bool:
        """The fast path: store in passing what goes into memory and needs no look at; False: nothing was done, it is
        for ``publish``. ``event`` has its place then, and is to be delivered. Raises ``Full``."""
        plan = self._plans.get(event.name)
        if (
            plan is None or plan.keep is None or plan.rule is not rule
            or message.fields is not None or message.flags & _LOOKED_AT
            # What a hook or handler got wrong is refused now: later it would be in the way of who reads the history.
            or type(event.body) is not bytes or not 0 <= event.codec <= 0xFF
        ):  # fmt: skip
            return False
        plan.keep(realm, event, int(self._hub.wall() * 1000), plan.retention)
        return True

    def publish(
        self, realm: str, rule: ChannelRule, event: Message, message: Message, publisher: Session | None,
        skip: Session | None, arrived: bool = False,
    ) -> int | Deferred[int]:  # fmt: skip
        """Store, deliver and answer. ``event``: what members get, ``message``: what was asked; ``skip`` gets none.
        ``arrived``: from another node, so the others have it, too.

        With a ``publisher`` the answer is its reply; the result counts where it is known at once, else it is 0.
        Without one it is the sessions reached, a Deferred where the store has to write first. Raises ``RelayError``.
        """
        plan = self._plans.get(message.name)
        if plan is None or plan.rule is not rule:
            plan = self.plan(message.name)
            assert plan is not None
        store = plan.store or self.store(plan)
        if message.fields is not None and kinds.FILTERS in message.fields:
            self._hub.plain(event)  # what cannot be undone must not be stored: nobody could be sent it later
        append = self._append(realm, plan, event, message)
        if plan.durable:
            return self._later(plan, append, PendingPublish(event, message, publisher, skip, plan.rule.slow, arrived))
        store.append((append,), _nothing)
        if append.error is not None:
            raise append.error
        reached = 0 if append.repeated else self._deliver(append, event, skip, plan.rule.slow, arrived)
        self._answer(append, event, message, publisher, arrived, reached)
        return reached

    def _append(self, realm: str, plan: HistoryPolicy, event: Message, message: Message) -> HistoryAppend:
        now_ms = int(self._hub.wall() * 1000)
        if message.flags & kinds.NO_ECHO or not plan.rule.echo:
            event.flags |= kinds.NO_ECHO
        ttl_ms = plan.ttl_ms
        key = ""
        if message.fields is not None:
            ttl_ms = min(message.fields.get(kinds.TTL_MS, ttl_ms), TTL_MS_MAX)
            key = message.fields.get(kinds.IDEMPOTENCY_KEY, "")
        append = HistoryAppend(
            realm, message.name, encode_frame(event), now_ms, plan.retention,
            now_ms + ttl_ms if ttl_ms else 0,
        )  # fmt: skip
        if key:
            window_s = self._hub.config.history.idempotency_window_s
            check_key(key)
            if window_s:
                append.key = key
                append.digest = digest_of(self._hub, message)
                append.key_until_ms = now_ms + int(window_s * 1000)
        append.retained = plan.options.retained or plan.rule.retained or bool(message.flags & kinds.RETAINED)
        if append.retained:
            event.fields = {**(event.fields or {}), kinds.KEPT: True}
        return append

    def _deliver(
        self, append: HistoryAppend, event: Message, skip: Session | None, policy: str | None, arrived: bool
    ) -> int:
        fields = event.fields
        if fields is None:
            event.fields = {kinds.OFFSET: append.offset, kinds.EPOCH: append.epoch}
        else:
            fields[kinds.OFFSET] = append.offset
            fields[kinds.EPOCH] = append.epoch
        if self._hub.on_stored is not None:
            self._hub.on_stored(event)
        if append.retained:
            self.last_values.keep(append.realm, event, append.at_ms, append.expires_ms)
        # By name: the realm may have gone and come again while the store was writing.
        realm = self._hub.realms.get(append.realm)
        reached = 0
        if realm is not None:
            wanted = choose(realm, event, skip, policy) if realm.selective else receivers(realm, event.name)
            reached = self._hub.deliver_accepted(event, wanted, skip, policy)
        if self._hub.grouped and not arrived:
            reached += self.groups.publish(append.realm, event, skip)
        return reached

    def _answer(
        self,
        append: HistoryAppend,
        event: Message,
        message: Message,
        publisher: Session | None,
        arrived: bool,
        reached: int,
    ) -> None:
        """Tell the other nodes, too, and the publisher what became of it."""
        answer = None
        if publisher is not None and message.seq:
            place: Fields = {kinds.OFFSET: append.offset, kinds.EPOCH: append.epoch}
            if append.repeated:
                place[kinds.REPEATED] = True
            answer = answer_with(publisher, message, None, reached, place)
        told = not arrived and self._hub.elsewhere is not None and publish_elsewhere(
            self._hub, append.realm, event, message, True, publisher, answer
        )  # fmt: skip
        if answer is not None and not told:
            answer(NOBODY)

    # --- durable --------------------------------------------------------------------------------------------------

    def _later(self, plan: HistoryPolicy, append: HistoryAppend, publishing: PendingPublish) -> int | Deferred[int]:
        publisher = publishing.publisher
        publishing.shared = plan.shared
        if plan.shared and publishing.event.get(kinds.AUDIENCE) is not None:
            raise errors.Unsupported("a history that processes share cannot keep a publication with chosen receivers")
        size = publishing.size = len(append.frame)
        most = self._hub.config.history.waiting_bytes_max
        if self.waiting_bytes + size > most:
            raise errors.Full(
                f"publications of {self.waiting_bytes} bytes wait for the store; at most {most} are allowed "
                "(history.waiting_bytes_max)"
            )
        append.context = publishing
        self.gather(plan, (append,), size)
        if publisher is None:
            publishing.deferred = Deferred()
            return publishing.deferred
        self._behind.begin(publisher, HISTORY)
        return 0

    def gather(self, plan: HistoryPolicy, appends: Sequence[HistoryAppend], size: int) -> None:
        """Hand these to the plan's store at the end of the turn; ``size``: of their frames."""
        assert plan.store is not None
        self.waiting_bytes += size
        if not self._batches:
            self._hub.flusher.at_turn_end(self.submit)
        self._batches.setdefault(plan.store, []).extend(appends)

    def submit(self) -> None:
        """Hand over what this turn has gathered; the node's stop calls it, too."""
        batches, self._batches = self._batches, {}
        for store, batch in batches.items():
            self.batches += 1
            store.append(batch, self._stored)

    def _stored(self, batch: Sequence[HistoryAppend]) -> None:
        self.batches -= 1
        for place, append in enumerate(batch):
            context, count = append.context, 1
            if context is None:
                continue  # the first of its series has spoken for it
            self.waiting_bytes -= context.size
            try:
                if type(context) is PendingPublish:
                    self.finish(append, context)
                else:
                    count = len(context.seqs)
                    context.finish(self, batch[place : place + count])
            except Exception:  # noqa: BLE001 - our mistake: one publication or series fails, those behind it go on
                log.failure("delivering a publication to {name} has failed", name=append.channel)
            if context.publisher is not None:
                self._behind.end(context.publisher, count)

    def finish(self, append: HistoryAppend, publishing: PendingPublish) -> None:
        """Deliver and answer what the store is done with."""
        publisher, deferred = publishing.publisher, publishing.deferred
        if append.error is not None:
            if deferred is not None:
                deferred.errback(append.error)
            elif publisher is not None:
                self._hub.refuse(publisher, publishing.message, append.error)
            return
        reached, shared = 0, publishing.shared
        if shared:
            realm = self._hub.realms.get(append.realm)
            reached = 0 if realm is None or append.repeated else len(list(receivers(realm, append.channel)))
            if self._hub.grouped and not append.repeated:
                reached += self.groups.publish(append.realm, publishing.event, publishing.skip)
        elif not append.repeated:
            reached = self._deliver(
                append, publishing.event, publishing.skip, publishing.policy, publishing.arrived
            )  # fmt: skip
        if deferred is not None:
            deferred.callback(reached)
        self._answer(append, publishing.event, publishing.message, publisher, publishing.arrived or shared, reached)

    def told(self, name: str, channel: str, epoch: str, publication: Publication) -> bool:
        """A shared history has a publication, of whatever node, in the realm ``name``: deliver it here. False: the
        channel has no member here, and keeps no last value."""
        realm = self._hub.realms.get(name)
        rule = self._hub.rule(channel)
        history = rule.history
        retained = publication.retained or rule.retained or (history is not None and history.retained)
        if not retained and (realm is None or not receivers(realm, channel)):
            return False
        event = event_of(publication, epoch, int(self._hub.wall() * 1000))
        if retained:
            event.fields = {**(event.fields or {}), kinds.KEPT: True}
            self.last_values.keep(name, event, publication.at_ms, publication.expires_ms)
        if realm is None:
            return True
        if (name, channel) in self._skipped:
            return True  # else who comes back would ask for what is behind this one
        if not rule.timestamp and event.fields is not None:
            event.fields.pop(kinds.ACCEPTED_AT, None)
        skip = self._hub.sessions.get(event.get(kinds.FROM_SESSION, "")) if event.flags & kinds.NO_ECHO else None
        wanted = choose(realm, event, skip, rule.slow) if realm.selective else receivers(realm, channel)
        self._hub.deliver_accepted(event, wanted, skip, rule.slow)
        return True

    def skipped(self, has: Callable[[str, str], bool], kind: str = "durable") -> None:
        """Shared histories have publications that ``told`` has not heard of, as this node was away or far behind;
        ``has`` says which, by realm and channel. Their members come back and recover them."""
        for name, realm in self._hub.realms.items():
            for channel in realm.channels.values():
                history = None if channel.pattern else self._hub.rule(channel.name).history
                if history is not None and history.kind == kind and has(name, channel.name):
                    self._skipped[name, channel.name] = None
        if self._skipped:
            self._hub.clock.callLater(0, self._send_away)  # not while the others' state is taken over

    def _send_away(self) -> None:
        skipped, self._skipped = self._skipped, {}
        for name, channel in skipped:
            realm = self._hub.realms.get(name)
            found = None if realm is None else realm.channels.get(channel)
            for session in [] if found is None else list(found.members):
                session.close(kinds.UNAVAILABLE, "this node was far behind the others: come back for what you missed")


def _nothing(batch: Sequence[HistoryAppend]) -> None:
    """A store in memory fills the batch in; there is nothing to be told."""


def event_of(publication: Publication, epoch: str, now_ms: int) -> Message:
    """A stored publication as the event that its receiver gets now: what is left of ``ttl_ms``, and when it came."""
    event = decode_frame(publication.frame)
    fields: Fields = {} if event.fields is None else event.fields
    fields[kinds.OFFSET] = publication.offset
    fields[kinds.EPOCH] = epoch
    fields[kinds.ACCEPTED_AT] = publication.at_ms
    if kinds.TTL_MS in fields:
        fields[kinds.TTL_MS] = max(1, publication.expires_ms - now_ms)
    event.fields = fields
    return event


def is_own(event: Message, session: Session) -> bool:
    """Whether ``session`` published ``event`` itself and asked not to be sent it."""
    return bool(event.flags & kinds.NO_ECHO) and event.get(kinds.FROM_SESSION) == session.id
