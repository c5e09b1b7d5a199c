"""The service that opens the clients of ``node.connect()``, and winds them down with the node.

the node begins to drain     they take no more jobs from queues
its other clients have left  their procedures are left to other nodes; running jobs and calls may finish
the plugins are to stop      their jobs are interrupted
the plugins have stopped     they are closed

Without a ``close_timeout_s`` of the application's, jobs get its default or the time of any client's jobs, whichever
ends later. When the plugins are to stop, requests to ``$`` procedures that are still open fail with ``unavailable``. A
process can have 10,000 open clients.
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Coroutine, Mapping
from itertools import chain
from typing import TYPE_CHECKING, Any, Final

import attrs
import msgspec
from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.task import deferLater
from twisted.logger import Logger

from relay.config.auth import Permit
from relay.core.sessions.in_process import ALL_PERMISSIONS, in_process_identity
from relay.errors import ConfigError, LimitExceeded, Unavailable
from relay.hosting.host import CLEANUP_S_MAX
from relay.node.admission import AdmissionService
from relay.node.core import CoreService
from relay.node.data_layout import has_other_nodes
from relay.node.service import NodeService, NodeServices
from relay.util.coroutines import defer_outcome

if TYPE_CHECKING:
    from relay.client.api import Client
    from relay.client.options import ClientOptions
    from relay.core.identity import Identity
    from relay.node.in_process.runtime import InProcessRuntime

log = Logger()

CLIENTS_MAX: Final = 10_000
CALLBACKS: Final = ("on_state", "on_gap", "on_notice", "on_unclaimed", "on_recovered")
NO_PLUGIN: Final = "node.connect()"
"""The owner of the clients that no plugin has opened. A plugin's name cannot contain a dot."""
POLL_S: Final = 0.02
CLOSE_S: Final = 1.0
"""How long a client has for its last requests once the plugins have stopped. Its handlers have had their time."""


class InProcessService(NodeService):
    """Owns the clients that run inside this process."""

    def __init__(self, node: NodeServices) -> None:
        self._node = node
        self._clients: dict[Client, InProcessRuntime] = {}
        self._connecting: set[Deferred[Client]] = set()

    def connect(
        self,
        *,
        realm: str = "default",
        user: str = "",
        permissions: Permit | Mapping[str, Any] | None = None,
        options: ClientOptions | None = None,
        **callbacks: Any,
    ) -> Deferred[Client]:
        """Open a client. See ``IConnectableNode.connect``."""
        for name in callbacks.keys() - CALLBACKS:
            expected = ", ".join(("realm", "user", "permissions", "options", *CALLBACKS))
            raise TypeError(f"connect() has no argument {name!r}; an in-process client takes {expected}")

        owner = self._find_calling_plugin()

        async def connect() -> Client:
            identity = in_process_identity(realm, user, _permit_of(permissions))
            if owner != NO_PLUGIN:
                identity = attrs.evolve(identity, plugin_name=owner)
            return await self._connect(identity, options, callbacks, owner)

        return self._track(connect())

    def connect_as(self, identity: Identity) -> Deferred[Client]:
        """Open a client for the node's own use, which is no part of the application."""
        return self._track(self._connect(identity, None, {}, None))

    def procedures_by_owner(self) -> dict[str, set[str]]:
        """Return the procedures that the application's clients provide, by the name of their plugin."""
        sessions = self._node[CoreService].hub.sessions
        procedures: dict[str, set[str]] = {}
        for client, runtime in self._clients.items():
            session = sessions.get(client.welcome.session)
            if runtime.callback_host is not None and session is not None and session.registrations:
                names = (registration.procedure.name for registration in session.registrations.values())
                procedures.setdefault(runtime.callback_host.owner, set()).update(names)
        return procedures

    def _find_calling_plugin(self) -> str:
        """Return the name of the plugin whose method, or whose handler's method, is opening a client.

        All plugins share one node API, so only the stack tells them apart. A plain function counts for the plugin that
        its module defines.
        """
        core = self._node[CoreService]
        by_object = {id(plugin): plugin.name for plugin in core.plugins} | core.application.plugin_by_handler
        by_module = {type(plugin).__module__: plugin.name for plugin in core.plugins}
        frames = [frame for frame, _ in traceback.walk_stack(sys._getframe(1))]
        methods = (frame for frame in frames if "self" in (*frame.f_code.co_varnames, *frame.f_code.co_freevars))
        owners = chain(
            (by_object.get(id(frame.f_locals.get("self"))) for frame in methods),
            (by_module.get(frame.f_globals.get("__name__", "")) for frame in frames),
        )
        return next(filter(None, owners), NO_PLUGIN)

    def _track(self, connect: Coroutine[Any, Any, Client]) -> Deferred[Client]:
        connecting = Deferred.fromCoroutine(connect)

        def untrack(result: Any) -> Any:
            self._connecting.discard(connecting)
            return result

        self._connecting.add(connecting)
        return connecting.addBoth(untrack)

    async def _connect(
        self, identity: Identity, options: ClientOptions | None, callbacks: dict[str, Any], owner: str | None
    ) -> Client:
        # Imported lazily: the client adds to start-up time, and many nodes have no use for it.
        from relay.node.in_process.runtime import InProcessRuntime

        if not self.running:
            raise Unavailable("the node is not running; connect in a plugin's start, or later", outcome="not_done")
        if owner is not None and len(self._clients) + len(self._connecting) >= CLIENTS_MAX:
            raise LimitExceeded(
                f"this process has {CLIENTS_MAX} in-process clients; close those that you are done with"
            )

        admission = self._node[AdmissionService].admission
        # Nothing has been awaited yet, so the runtime can still see whether the caller uses asyncio.
        runtime = InProcessRuntime(self._node.reactor, admission, identity, options, owner, self._node.stop_deadline)
        client = await runtime.connect(**callbacks)

        self._clients[client] = runtime
        Deferred.fromCoroutine(client.wait_closed()).addCallback(lambda _: self._clients.pop(client))
        client._suspend_consumers(self._is_draining())

        peers = admission.hub.remote_nodes
        if identity.user and peers is not None and peers.startup.is_finished:
            # As after a login, the other processes can reach the user by the time that the client is returned.
            await defer_outcome(peers.when_findable)
        return client

    def _is_draining(self) -> bool:
        return self._node.is_draining or self._node[AdmissionService].admission.draining.is_active

    def tick(self, now_s: float) -> None:
        """Take no jobs while the node drains, and take them again if an operator cancels that."""
        self._update_consumers()

    def _update_consumers(self) -> None:
        for client in list(self._clients):
            client._suspend_consumers(self._is_draining())

    def longest_close_timeout_s(self) -> float:
        """Return the longest ``close_timeout_s`` that the application has set for a client, or 0 if it has set none."""
        options = (client.options for client in self._clients)
        return max((float(each.close_timeout_s) for each in options if each._has_own_close_timeout()), default=0.0)

    def wind_down(self) -> None:
        """Take no more jobs. The node waits for the running ones as for any client's, unless a client has a limit."""
        self._update_consumers()
        sessions = self._node[CoreService].hub.sessions
        for client in self._clients:
            session = sessions.get(client.welcome.session)
            if session is not None and client.options._has_own_close_timeout():
                self._node[AdmissionService].self_timed_sessions.add(session)

    def drain(self) -> Deferred[None]:
        """Wait for each client's jobs, for its ``close_timeout_s``, and for the calls that are running."""
        return Deferred.fromCoroutine(self._drain())

    async def _drain(self) -> None:
        await gatherResults([Deferred.fromCoroutine(self._finish_work(client)) for client in list(self._clients)])
        # Other nodes could call these clients, and the components, until their procedures were withdrawn.
        await self._node[AdmissionService].finish_running_calls()

    async def _finish_work(self, client: Client) -> None:
        reactor = self._node.reactor
        # Without other nodes nobody could take over, and a plugin's stop or another worker may still need them.
        if has_other_nodes(self._node.config):
            client._withdraw_procedures()

        timeout_s = client.options.close_timeout_s
        await deferLater(reactor, POLL_S)  # Jobs and calls may be on their way to the client.
        has_finished = await self._node.stop_deadline.wait_while("", client._is_working, timeout_s)
        if not has_finished and client.options._has_own_close_timeout():  # Otherwise the node may wait longer.
            log.warn(
                "an in-process client has not finished its jobs and calls within {timeout_s:g} s (close_timeout_s)",
                timeout_s=timeout_s,
            )

    async def interrupt_jobs(self) -> bool:
        """Interrupt the handlers of the jobs that are still running, and return whether they have ended in time."""
        jobs = [client._driver.running_jobs for client in self._clients]
        for client in list(self._clients):
            client._suspend_consumers(True)  # A node that has failed has not drained.
        for running in jobs:
            running.interrupt_all()
        return await self._node.stop_deadline.wait_while("interrupted jobs to end", lambda: any(jobs), CLEANUP_S_MAX)

    def stopService(self) -> Deferred[None]:
        """Close the clients, and cancel their handlers. Unfinished jobs return to their queues."""
        super().stopService()
        for connecting in list(self._connecting):
            connecting.cancel()
        closed = [Deferred.fromCoroutine(self._close(*entry)) for entry in list(self._clients.items())]
        # The built-in procedures were left open for these clients.
        return gatherResults(closed).addCallback(lambda _: self._node[CoreService].application.stop())

    async def _close(self, client: Client, runtime: InProcessRuntime) -> None:
        began_s = self._node.reactor.seconds()
        # Closing a client for the second time ends its wait.
        timer = self._node.reactor.callLater(CLOSE_S, lambda: Deferred.fromCoroutine(client.close()))
        await client.close(release_jobs=True)
        if timer.active():
            timer.cancel()
        await runtime.cancel_tasks(unless_cancelled_since_s=began_s)


def _permit_of(permissions: Permit | Mapping[str, Any] | None) -> Permit:
    if permissions is None:
        return ALL_PERMISSIONS
    try:
        return msgspec.convert(msgspec.to_builtins(permissions), Permit)
    except (msgspec.ValidationError, TypeError) as error:
        raise ConfigError(f"permissions: {error}; write them as in relay.yaml: {{'publish': ['news.**']}}") from None
