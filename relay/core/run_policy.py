"""Decides how many consecutive frames of a client the core may handle together, as one run (``relay.wire.runs``).

A run must give the same results as its frames would one by one: the same bytes to each client, the same state, and the
same counters. The handlers check, route and encode only its first message. So a run is allowed only if all of its
frames succeed or all fail, before any has an effect, and if nothing needs to see or count them singly.

Everything that forbids a run is in this module. Kinds, flags, fields and the settings of channel rules forbid one
unless they are listed, so a new one is handled singly until somebody has checked it. Any other new feature that treats
the frames of a run differently must be added here. ``test_runs_model`` compares both ways.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from relay import errors
from relay.config import ChannelRule
from relay.core.channels.event_filters import has_selective_subscribers, subscribers_of
from relay.core.channels.histories import DELIVERIES_PER_BATCH
from relay.core.channels.shortcuts import Shortcut, allowed_shortcuts
from relay.core.hub import OUT_OF_BAND
from relay.core.internode.outbound import count_unreachable, resolve_receivers
from relay.core.rpc.pending_calls import RoutedCall
from relay.wire import internode, kinds, names
from relay.wire.binary import HEADER_BYTES
from relay.wire.internode import Target
from relay.wire.runs import Run

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.router import Router
    from relay.core.sessions.rate_limit import ConnectionRateLimiter
    from relay.core.sessions.session import Session

ALLOWED_FLAGS: Final = {
    kinds.PUBLISH: kinds.NO_ECHO | kinds.NO_COUNT | kinds.UNRELIABLE,
    kinds.PUSH: kinds.NO_ECHO | kinds.NO_COUNT,
    kinds.PULL: 0,
    kinds.REPLY: 0,
}
"""The kinds of frame that can form runs, and the flags that those may have."""
ALLOWED_FIELDS: Final[dict[int, frozenset[int]]] = {
    kinds.PUBLISH: frozenset((kinds.METADATA,)),
    kinds.PUSH: frozenset((kinds.METADATA, kinds.USER, kinds.DEVICE, kinds.SESSION)),
    kinds.PULL: frozenset((kinds.METADATA, kinds.DEADLINE_MS)),
    kinds.REPLY: frozenset(),
}
SINGLE_DELIVERIES_MAX: Final = 1024
"""The most deliveries in one run to receivers that take one message at a time. A turn cannot end inside a run."""
SLOW_RUN_MESSAGES_MAX: Final = 8
"""The longest run for such receivers, because another protocol may take long to convert each body."""
RULES_MAX: Final = 10_000
"""The size of the cache of which channel rules allow runs. It is cleared when it is full."""


class RunPolicy:
    """Knows what forbids a run. There is one for each router."""

    def __init__(self, hub: Hub, router: Router) -> None:
        self._hub = hub
        self._router = router
        self._verdicts: dict[str, tuple[ChannelRule, bool]] = {}

    def length(self, session: Session, run: Run, rate_limiter: ConnectionRateLimiter | None) -> int:
        """Return how many of the first frames of ``run`` may be handled together now. That is at least one."""
        if not self._has_allowed_header(run) or self._is_inspected(run) or self._must_wait(session, run):
            return 1
        if rate_limiter is not None and not rate_limiter.covers(run):
            return 1

        try:
            if run.kind == kinds.PUBLISH:
                length = self._publications(session, run)
            elif run.kind == kinds.PUSH:
                length = self._pushes(session, run)
            elif run.kind == kinds.PULL:
                length = self._calls(session, run)
            else:
                length = _replies(session, run)
        except errors.RelayError:
            return 1  # The handler meets the same error, and reports it.
        return max(1, min(length, run.count))

    def _has_allowed_header(self, run: Run) -> bool:
        allowed_flags = ALLOWED_FLAGS.get(run.kind)
        flags = run.first.flags
        if allowed_flags is None or flags & ~allowed_flags:
            return False
        if flags & OUT_OF_BAND and self._hub.has_out_of_band:
            return False
        fields = run.first.fields
        return fields is None or ALLOWED_FIELDS[run.kind].issuperset(fields)

    def _is_inspected(self, run: Run) -> bool:
        """Return whether a trace or a hook may want to see these frames."""
        return self._hub.on_accepted is not None or self._hub.hooks.selects(run.kind, run.first.name)

    def _must_wait(self, session: Session, run: Run) -> bool:
        """Return whether the session's earlier frames are waiting for a hook or a store."""
        return session in self._router.suspended or self._router.sequencer.must_wait(session, run.first)

    # --- publications ---------------------------------------------------------------------------------------------

    def _publications(self, session: Session, run: Run) -> int:
        hub = self._hub
        channels = self._router.channels
        realm = session.realm
        name = run.first.name
        rule = hub.channel_rule(name)
        if not self._is_allowed_by(rule) or hub.config.limits.realm_deliveries_per_s_max:
            return 1
        if channels.journal.applies_to(realm.name, run.first):
            return 1
        if rule.history is not None:
            return self._stored_publications(session, run)
        if has_selective_subscribers(realm, name):
            return 1
        if hub.may_have_shared_subscriptions and channels.shared_subscriptions.applies_to(realm.name, name):
            return 1
        has_echo = rule.echo and not run.first.flags & kinds.NO_ECHO
        return _deliverable(session, run, subscribers_of(realm, name), has_echo)

    def _is_allowed_by(self, rule: ChannelRule) -> bool:
        verdict = self._verdicts.get(rule.pattern)
        if verdict is None or verdict[0] is not rule:
            if len(self._verdicts) >= RULES_MAX:
                self._verdicts.clear()
            verdict = rule, Shortcut.RUN in allowed_shortcuts(rule)
            self._verdicts[rule.pattern] = verdict
        return verdict[1]

    def _stored_publications(self, session: Session, run: Run) -> int:
        """Allow what a store can write as one record. The events are delivered singly, once they have their offsets."""
        histories = self._router.histories
        name = run.first.name
        policy = histories.policy_for(name)
        if policy is None or policy.run_store is None or not policy.is_asynchronous:
            return 1
        if run.first.fields is not None or session.budget_owner is not None:
            return 1

        head_bytes = HEADER_BYTES + len(name.encode()) + len(session.sender.binary)
        size = run.body_bytes + run.count * head_bytes
        histories.check_capacity(size)
        if not policy.run_store.takes_run(session.realm.name, name, run.count, size):
            return run.count // 2
        # A record cannot be divided, so it must be small enough to deliver at once.
        return DELIVERIES_PER_BATCH // (len(subscribers_of(session.realm, name)) or 1)

    # --- pushes and calls -----------------------------------------------------------------------------------------

    def _pushes(self, session: Session, run: Run) -> int:
        hub = self._hub
        name = run.first.name
        fields = run.first.fields
        if fields is None or not (kinds.USER in fields or kinds.SESSION in fields):
            return 1
        if session.budget_owner is not None or name in hub.push_handlers:
            return 1
        if any(names.matches(rule.pattern, name) for rule in hub.config.pushes):
            return 1
        if hub.remote_nodes is not None and fields.get(kinds.SESSION, "") not in hub.sessions:
            if kinds.SESSION in fields or count_unreachable(hub):
                return 1
            if hub.remote_nodes.find_possible(session.realm.name, Target(internode.USER, fields[kinds.USER])):
                return 1

        receivers = resolve_receivers(session, fields, "push", name)
        if any(receiver.has_unique_device for receiver in receivers):
            return 1  # Another protocol is asked about each push, whether it can receive it.
        return _deliverable(session, run, receivers, has_echo=not run.first.flags & kinds.NO_ECHO)

    def _calls(self, session: Session, run: Run) -> int:
        hub = self._hub
        name = run.first.name
        if session.budget_owner is not None or self._router.procedures.check_caller is not None:
            return 1
        procedure = session.realm.procedures.get(name)
        if procedure is None or len(procedure.providers) != 1 or name in hub.local_providers:
            return 1
        if hub.remote_nodes is not None and hub.remote_nodes.provider_policy(session.realm.name, name):
            return 1
        registration = procedure.providers[0]
        provider = registration.session
        limits = hub.config.limits
        if not provider.takes_runs() or session.pending_call_bytes + run.body_bytes > limits.pending_bytes_max:
            return 1

        length = 0
        previous_seq = 0
        for seq in run.seqs:
            # Rising numbers rule out duplicates. A number in use would continue a streamed call, whatever its name.
            if seq <= previous_seq or seq in session.outgoing_calls:
                break
            previous_seq = seq
            length += 1
        pending_count = max(len(session.outgoing_calls), len(provider.incoming_calls))
        return min(length, limits.pending_pulls_max - pending_count, registration.pending_max - registration.pending)


def _replies(provider: Session, run: Run) -> int:
    """Allow the replies that end calls of one local caller."""
    first_call = provider.incoming_calls.get(run.seqs[0])
    caller = None if first_call is None else first_call.caller
    if caller is None or not caller.takes_runs():
        return 1

    length = 0
    previous_seq = 0
    for seq in run.seqs:
        call = provider.incoming_calls.get(seq)
        if seq <= previous_seq or not isinstance(call, RoutedCall) or call.caller is not caller:
            break
        previous_seq = seq
        length += 1
    return length


def _deliverable(sender: Session, run: Run, receivers: Iterable[Session], has_echo: bool) -> int:
    """Return how many publications or pushes can be delivered to ``receivers`` before any of them is answered."""
    single_count = 0
    for receiver in receivers:
        takes_runs = receiver.takes_runs()
        if receiver is sender and has_echo and (run.seqs[0] or not takes_runs):
            return 1  # The sender would see that its messages and their answers no longer alternate.
        if not takes_runs:
            single_count += 1
    if not single_count:
        return run.count
    return min(SLOW_RUN_MESSAGES_MAX, SINGLE_DELIVERIES_MAX // single_count)
