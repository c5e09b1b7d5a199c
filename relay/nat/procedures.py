"""The ``$direct.…`` and ``$turn.credentials`` procedures for peer-to-peer calls.

See ``docs/reference/service-protocols.md``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Annotated, Any, Final

from msgspec import Meta

from relay import app
from relay.core.authorization import allows_anything
from relay.errors import Denied
from relay.nat.address_proofs import AddressProofs
from relay.nat.ice.nat_detection import Kind
from relay.nat.ice.strategies import Method, StrategyStats
from relay.nat.signaling import _FRAMES, PREFIX, SignalingService
from relay.wire.signaling import SKIPPED_SESSIONS_MAX, CallInvite, Credentials, Ways, _ReportedPath

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session

RESULTS_MAX: Final = 4

Name = Annotated[str, Meta(max_length=255)]
CallId = Annotated[str, Meta(pattern=r"^[A-Za-z0-9_-]{1,63}$")]
_SkippedSessions = Annotated[tuple[Name, ...], Meta(max_length=SKIPPED_SESSIONS_MAX)]
_Reason = Annotated[str, Meta(max_length=200, pattern=r"\A[^\x00-\x1f\x7f-\x9f]*\Z")]
"""Excludes control characters, because the command line prints it on an operator's terminal."""


@app.route(PREFIX)
class DirectProcedures:
    """Sets up peer-to-peer calls and relays their signaling.

    Any session may use these procedures. The caller's permission to call a user is checked for each call. Only the two
    participants of a call can send data on it or end it.
    """

    def __init__(self, signaling: SignalingService, strategy_stats: StrategyStats) -> None:
        self._signaling = signaling
        self._strategy_stats = strategy_stats

    @app.pull
    async def call(
        self,
        ctx: app.Context,
        user: Name = "",
        session: Name = "",
        device: Name = "",
        ways: Ways = (),
        info: Any = None,
        skip: _SkippedSessions = (),
    ) -> CallInvite:
        """Invite a user's clients, or one session, to a call. The reply describes the session that accepted."""
        details = CallInvite("", "", info=info, ways=ways)
        return await self._signaling.call(ctx.session, user, session, device, details, skip)

    @app.pull
    async def rejoin(
        self, ctx: app.Context, call: CallId, key: Name, user: Name = "", session: Name = "", device: Name = ""
    ) -> CallInvite:
        """Restore a call after either side has lost its session. The reply describes the other side's session."""
        return await self._signaling.rejoin(ctx.session, user, session, device, call, key)

    @app.pull
    async def signal(self, ctx: app.Context, text: bytes) -> None:
        """Forward a session description or ICE candidates to the other party.

        The body consists of the call ID, a space and the payload.
        """
        await self._signaling.forward(ctx.session, "$direct.signal", text, ctx.message.codec)

    @app.pull
    async def send(self, ctx: app.Context, text: bytes) -> None:
        """Forward frames to the other party while the two have no direct connection.

        The body consists of the call ID, a space and the payload.
        """
        await self._signaling.forward(ctx.session, _FRAMES, text, ctx.message.codec)

    @app.pull
    def end(self, ctx: app.Context, call: Name) -> None:
        """End a call and notify the other party."""
        self._signaling.leave(ctx.session, call)

    @app.pull
    def plan(self, caller: Kind, callee: Kind) -> list[Method]:
        """Return the hole punching methods for two NAT types, most promising first."""
        return self._strategy_stats.rank_methods(caller, callee)

    @app.pull
    def result(self, ctx: app.Context, call: Name, caller: Kind, callee: Kind, method: Method, opened: bool) -> None:
        """Report whether a hole punching attempt succeeded.

        Only the first ``RESULTS_MAX`` reports from each participant in a call are counted. Reports affect only the
        order in which methods are suggested, so a dishonest client cannot disable a method.
        """
        leg = self._signaling.get_leg(ctx.session, call)
        leg.results += 1
        if leg.results <= RESULTS_MAX:
            self._strategy_stats.record(caller, callee, method, opened)

    @app.pull
    def path(self, ctx: app.Context, call: Name, path: _ReportedPath, reason: _Reason = "") -> None:
        """Report which path the client sends on, and why. Operators see the latest report, and nothing else uses it."""
        leg = self._signaling.get_leg(ctx.session, call)
        leg.path = path
        leg.path_reason = reason

    @app.pull
    def servers(self, ctx: app.Context) -> dict[str, object]:
        """Return the STUN servers, whether TURN is available, and the client's address as the node sees it."""
        invite = self._signaling.describe(ctx.session)
        return {"stun": invite.stun, "turn": invite.turn, "address": invite.address}


@app.route(PREFIX)
class AddressProofProcedures:
    """Lets a client verify its peer's address before it guesses ports there."""

    def __init__(self, proofs: AddressProofs) -> None:
        self._proofs = proofs

    @app.pull
    async def verify(self, call: Name, host: Name, proof: bytes) -> bool:
        """Return whether a STUN listener of any node recently sent ``proof`` to ``host`` for this call."""
        return await self._proofs.verify(call.encode(), host, proof)


@app.route("$turn")
class TurnProcedures:
    """Issues TURN credentials.

    Args:
        issue: Creates the credentials for a session. It may raise ``Unsupported``.
    """

    def __init__(self, hub: Hub, issue: Callable[[Session], Credentials]) -> None:
        self._issue = issue
        hub.system_procedure_guards["$turn"] = _require_direct_permission

    @app.pull
    def credentials(self, ctx: app.Context) -> Credentials:
        """Return the URLs of the TURN servers, with credentials."""
        return self._issue(ctx.session)


def _require_direct_permission(session: Session, name: str) -> None:
    if not allows_anything(session.identity.permissions, "direct"):
        raise Denied(f"{name} needs the permission `direct` for at least one user")
