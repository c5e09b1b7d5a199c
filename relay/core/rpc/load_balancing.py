"""Load balancing among the providers of a procedure.

All providers of a procedure must register with the same policy, which is one of ``POLICIES``, or ``STANDBY``.

A caller can narrow the choice in two ways (see ``sticky_routes``). A call with a *label* goes only to providers that
registered with that label. A call with an *ordering key* goes to the provider that has bound (claimed) that key, if
there is one.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from relay import errors
from relay.wire import kinds
from relay.wire.control import STANDBY
from relay.wire.error_cases import PolicyConflict
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.realm import Procedure, Registration
    from relay.core.sessions.session import Session

POLICIES: Final = ("single", "round_robin", "random", "least_pending", "weighted", "sticky", "first", "last")
BOUND: Final = "#"
LABELLED: Final = "="
SELECTION_FIELDS: Final = frozenset((kinds.PROVIDER, kinds.LABEL, kinds.ORDERING_KEY))
"""The fields with which a caller can restrict the choice of provider."""
_DEVICE_REMEDY: Final = (
    "; if that is an earlier run of this program, always connect with the same `device`, so that a new session "
    "replaces the old one; if it is a second copy, register with `wait_for_name`"
)


def subset_key(kind: str, value: str, key: str) -> str:
    """Return the key under which a subset of a procedure's providers is announced to other nodes.

    ``key`` identifies the procedure. If ``kind`` is ``BOUND``, the subset is the provider bound to the ordering key
    ``value``. If it is ``LABELLED``, the subset is the providers that have the label ``value``.

    The result starts with a newline, so it cannot collide with a procedure name.
    """
    return f"\n{kind}{value}\0{key}"


def plain_key(key: str) -> str:
    """Return the procedure key from a ``subset_key``. A plain key is returned unchanged."""
    return key.rpartition("\0")[2]


def choose_provider(
    procedure: Procedure, message: Message, random: Callable[[], float], declined_by: Sequence[Session] = ()
) -> Registration | None:
    """Choose an available provider for a call, or return None if there is none.

    Args:
        declined_by: The providers that have already declined the call. They are not chosen again.

    Raises:
        Unavailable: If the call's ordering key is bound to a provider that is disconnected or busy.
    """
    # Fast path: one provider, and the caller does not name it.
    if len(procedure.providers) == 1 and (message.fields is None or SELECTION_FIELDS.isdisjoint(message.fields)):
        only = procedure.providers[0]
        if only.session in declined_by:
            return None
        reachable = only.session.peer is not None or only.session.is_reconnect_expected
        return only if reachable and only.pending < only.pending_max else None

    key, providers = (
        (procedure.key, procedure.providers) if message.fields is None else eligible_providers(procedure, message)
    )
    provider_id = message.get(kinds.PROVIDER)
    available = [
        provider
        for provider in reachable_providers(providers)
        if provider.pending < provider.pending_max
        and (provider_id is None or provider.session.id == provider_id)
        and provider.session not in declined_by
    ]
    if not available and not declined_by and key.startswith(f"\n{BOUND}"):
        raise errors.Unavailable(f"the provider of {procedure.name} that has bound this key is disconnected or busy")
    if len(available) < 2:
        return available[0] if available else None

    match procedure.policy:
        case "round_robin" | "single":
            procedure.cursor += 1
            return available[procedure.cursor % len(available)]
        case "random":
            return available[int(random() * len(available))]
        case "first" | "standby":
            return available[0]
        case "last":
            return available[-1]
        case "least_pending":
            return min(available, key=lambda provider: provider.pending)
        case "weighted":
            return _choose_weighted(available)
        case _:
            return _choose_by_hash(available, message.get(kinds.ORDERING_KEY, ""))


def eligible_providers(procedure: Procedure, message: Message) -> tuple[str, Sequence[Registration]]:
    """Return the providers that may handle ``message``, given its ordering key or label.

    Also return the key under which those providers are announced to other nodes.
    """
    key = message.get(kinds.ORDERING_KEY)
    label = message.get(kinds.LABEL)
    if key in procedure.sticky_providers and message.get(kinds.PROVIDER) is None:
        return subset_key(BOUND, key, procedure.key), (procedure.sticky_providers[key],)
    if label is None:
        return procedure.key, procedure.providers
    return subset_key(LABELLED, label, procedure.key), [
        provider for provider in procedure.providers if label in provider.labels
    ]


def reachable_providers(providers: Sequence[Registration]) -> Sequence[Registration]:
    """Return the connected providers or, if there are none, those that are about to reconnect."""
    available = [provider for provider in providers if provider.session.peer is not None]
    return available or [provider for provider in providers if provider.session.is_reconnect_expected]


def _choose_weighted(available: Sequence[Registration]) -> Registration:
    """Choose by smooth weighted round robin.

    Each provider's score grows by its weight. The highest score wins, and is then reduced by the total weight.
    """
    best = available[0]
    total = 0
    for provider in available:
        provider.current_weight += provider.weight
        total += provider.weight
        if provider.current_weight > best.current_weight:
            best = provider
    best.current_weight -= total
    return best


def _choose_by_hash(available: Sequence[Registration], key: str) -> Registration:
    """Choose by rendezvous hashing, so that adding or removing a provider reassigns only that provider's keys."""

    def score(provider: Registration) -> bytes:
        return hashlib.blake2b(f"{provider.session.id}\0{key}".encode(), digest_size=8).digest()

    return max(available, key=score)


def advertised_weight(policy: str, providers: Sequence[Registration]) -> int:
    """Return the number that other nodes use to compare these providers with their own when they route a call.

    Its meaning depends on the policy. For ``weighted``, it is the providers' total weight. For ``first`` and ``last``,
    it is the registration time of the first or last provider. For any other policy, it is the number of providers.
    """
    if policy in ("first", "last", STANDBY) and providers:
        return providers[-1 if policy == "last" else 0].since_ms
    return sum(provider.weight for provider in providers) if policy == "weighted" else len(providers)


def is_conflict(current: str, requested: str) -> bool:
    """Return whether ``check_policy`` would raise."""
    return current == "single" or current not in ("", requested)


def check_policy(name: str, current: str, requested: str, *, may_be_same_user: bool) -> None:
    """Raise ``Conflict`` if a provider with the policy ``requested`` cannot join a procedure.

    ``current`` is the procedure's policy, or "" if it has none. ``may_be_same_user`` says whether the existing
    provider could be an earlier session of the new one, whose lost connection the node has not noticed yet.
    """
    if current == "single":
        remedy = _DEVICE_REMEDY if may_be_same_user else ""
        raise errors.Conflict(f"{name} has a provider, whose policy `single` admits no other{remedy}")
    if current == STANDBY != requested:
        raise errors.Conflict(f"{name} is provided by a component, which admits no other provider")
    if current and current != requested:
        raise PolicyConflict(f"{name} has providers that share it by the policy {current}")
