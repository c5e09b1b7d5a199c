"""Implements Majula's Raft groups and elections on relay's cluster (docs/guides/key-value.md).

Majula is a third-party messaging system that relay is compatible with. Key ``k`` of group ``g`` is stored as JSON under
``majula/g/k``, and a write is acknowledged once a majority has it. Election ``g`` is named ``majula.g``, and its
candidate is the relay node itself rather than the client.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final
from urllib.parse import quote

import attrs
import msgspec

from relay import errors
from relay.admin.dispatcher import Caller
from relay.compat.majula.protocol.frames import DECODE_ERRORS
from relay.compat.majula.protocol.learner import NO_KEY
from relay.compat.majula.protocol.packages import Args, require_strings
from relay.config.auth import Permit
from relay.core.permissions import Permissions
from relay.core.sessions.internal_session import SEQ
from relay.wire import kinds
from relay.wire.bodies import check_nesting
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.config.majula import Majula
    from relay.keys.candidacy import Candidacy
    from relay.keys.raft_elections import RaftElections

KEY_VALUE_PERMISSIONS: Final = Permissions(Permit(call=("$raft.put", "$raft.get", "$raft.delete")))
STATES: Final = {"standby": 1, "on-duty": 2}
"""Maps the states of an election candidate to Majula's numbers. Any other state is reported as 0 ("busy")."""
NO_GROUP: Final = "选举组不存在"
"""Majula's own error message for "the election group does not exist"."""

Pull = Callable[[Caller, Message], Awaitable[Message]]


@attrs.define
class _JoinedElection:
    candidacy: Candidacy
    own_ttl_ms: int | None
    """The TTL of the candidacy's own lease, or None if it shares the node's."""
    state_changes: int = 0


class RaftGroupApi:
    """Runs Majula's key and election operations for a node. Every method may raise ``RelayError``.

    Args:
        elections: Returns the node's elections, or raises ``RelayError`` if they are unavailable.
        config: Returns the current ``majula`` section.
    """

    def __init__(self, pull: Pull, elections: Callable[[], RaftElections], config: Callable[[], Majula]) -> None:
        self._call_procedure = pull
        self._elections = elections
        self._config = config
        self._joined: dict[str, _JoinedElection] = {}
        """The elections that the node has joined. Their number is bounded by the node's limit on candidacies."""

    async def run_key_action(self, action: str, caller: Caller, args: Args) -> Args:
        """Run the key action ``put``, ``delete`` or ``get``."""
        group, key = require_strings(args, "group", "key")
        request = {"key": f"majula/{quote(group, safe='')}/{key}"}
        if action == "put":
            request["value"] = msgspec.json.encode(args.get("value")).decode()

        message = Message(kinds.PULL, f"$raft.{action}", msgspec.json.encode(request), kinds.JSON, 0, SEQ)
        try:
            reply = await self._call_procedure(attrs.evolve(caller, name_permissions=KEY_VALUE_PERMISSIONS), message)
        except errors.NotFound:
            raise errors.Refused(NO_KEY) from None

        if action == "get":
            result = {"value": _decode_value(reply.body)}
        else:
            result = {"message": f"{action} committed"}
        return key_response(group, key, result)

    async def run_election_action(self, action: str, caller: Caller, args: Args) -> Args:
        """Run the election action ``join``, ``giveup``, ``leave`` or ``status``."""
        elections = self._elections()
        if action == "status" and not args.get("group"):
            return {"status": "ok", "stats": {group: self._stats(group) for group in self._joined}}

        (group,) = require_strings(args, "group")
        if action == "join":
            return self._join(elections, group, args.get("base_overtime_t"))

        if group not in self._joined:
            raise errors.NotFound(NO_GROUP)
        if action == "status":
            return {"status": "ok", "stats": self._stats(group), "group": group}

        # The node withdraws immediately. The others find out with the next commit, which needs a majority.
        self._joined[group].candidacy.give_up()
        joined = self._joined.pop(group)
        if action == "giveup":
            candidacy = self._campaign(elections, group, joined.own_ttl_ms)
            self._joined[group] = attrs.evolve(joined, candidacy=candidacy)
        return {"status": "ok", "group": group, "action": action}

    def _join(self, elections: RaftElections, group: str, requested_ms: object) -> Args:
        if group in self._joined:
            raise errors.Conflict(f"candidate for group {group} already exists")

        own_ttl_ms = None
        if isinstance(requested_ms, int) and requested_ms > 0:
            reported_ms = own_ttl_ms = requested_ms
        else:
            reported_ms = round(elections.ttl_s * 1000)

        self._joined[group] = _JoinedElection(self._campaign(elections, group, own_ttl_ms), own_ttl_ms)
        return {"status": "ok", "group": group, "config": {"BaseOvertimeT": reported_ms, "GroupName": group}}

    def _campaign(self, elections: RaftElections, group: str, own_ttl_ms: int | None) -> Candidacy:
        def count_change(candidacy: object) -> None:
            if group in self._joined:
                self._joined[group].state_changes += 1

        election = f"majula.{quote(group, safe='')}"
        if own_ttl_ms is None:
            return elections.campaign(election, count_change)
        return elections.campaign_with_own_lease(election, count_change, own_ttl_ms)

    def _stats(self, group: str) -> Args:
        joined = self._joined[group]
        state = joined.candidacy.state
        return {
            "id": self._config().node,
            "state": STATES.get(state, 0),
            "group": group,
            "heartbeat_count": 0,
            "state_changes": joined.state_changes,
            "is_duty": state == "on-duty",
        }


def key_response(group: str, key: str, result: Args) -> Args:
    """Build the response to a successful ``put``, ``delete`` or ``get``."""
    return {"status": "ok", "result": {"success": True, **result}, "group": group, "key": key}


def _decode_value(pair: bytes) -> object:
    """Decode a stored value as JSON. A value that is not JSON, because another API wrote it, is returned as text."""
    entry = msgspec.json.decode(pair)
    text = entry.get("value", entry.get("data", ""))
    try:
        return check_nesting(msgspec.json.decode(text))
    except DECODE_ERRORS:
        return text
