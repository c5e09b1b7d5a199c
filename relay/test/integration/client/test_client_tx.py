"""Tests for the Twisted client against a node over real sockets."""

from __future__ import annotations

import asyncio
import shutil
import tempfile
from typing import Any

from twisted.internet import reactor
from twisted.internet.address import IPv4Address, IPv6Address
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IHostnameResolver
from twisted.trial import unittest
from zope.interface import implementer

from relay.client import tx
from relay.client.api import Client
from relay.test.support.scenarios import (  # noqa: F401 - more scenarios
    client_channel_scenarios,
    client_history_scenarios,
    client_job_scenarios,
    client_queue_scenarios,
    client_transport_scenarios,
    client_view_scenarios,
)
from relay.test.support.scenarios.client_scenarios import Scenario, Scenarios
from relay.test.support.servers.client_node import ClientNode


class TwistedShell:
    """Runs a scenario's clients on the same reactor as the node."""

    def __init__(self, node: ClientNode) -> None:
        self._node = node
        self.clients: list[Client] = []
        self.folder = node.folder

    async def connect(self, *urls: str, **settings: Any) -> Client:
        client = await tx.connect(reactor, *urls, **settings)
        self.clients.append(client)
        return client

    def url(self, scheme: str = "tcp", form: str = "binary") -> str:
        return self._node.url(scheme, form)

    async def node(self, method: str, *args: Any) -> Any:
        return getattr(self._node, method)(*args)

    def future(self) -> Any:
        return tx.TwistedRuntime(reactor, tx.ClientOptions()).waiter()


@implementer(IHostnameResolver)
class _Resolver:
    """Resolves ``somewhere.test``, and passes other names on."""

    def __init__(self, real_resolver: Any) -> None:
        self._real_resolver = real_resolver

    def resolveHostName(  # noqa: N802 - Twisted's name
        self,
        resolutionReceiver: Any,  # noqa: N803 - as above
        hostName: str,  # noqa: N803 - as above
        portNumber: int = 0,  # noqa: N803 - as above
        addressTypes: Any = None,  # noqa: N803 - as above
        transportSemantics: str = "TCP",  # noqa: N803 - as above
    ) -> Any:
        receiver = resolutionReceiver
        if hostName != "somewhere.test":
            return self._real_resolver.resolveHostName(receiver, hostName, portNumber, addressTypes, transportSemantics)
        receiver.resolutionBegan(self)
        for place in client_transport_scenarios.PLACES:
            kind = IPv6Address if ":" in place else IPv4Address
            receiver.addressResolved(kind("TCP", place, portNumber))
        receiver.resolutionComplete()
        return self


class ShellTestCase(unittest.TestCase):
    timeout = 120

    def run_scenario(self, scenario: Scenario) -> Deferred[None]:
        real_resolver = reactor.installNameResolver(_Resolver(reactor.nameResolver))  # type: ignore[attr-defined]  # it has both
        self.addCleanup(reactor.installNameResolver, real_resolver)  # type: ignore[attr-defined]  # as above

        async def run() -> None:
            node = ClientNode(reactor, self.mktemp_folder())
            await node.start(tls=True)
            shell = TwistedShell(node)
            try:
                await scenario(shell)
            finally:
                for client in shell.clients:
                    await client.close()
                await node.stop()
            self.flushLoggedErrors(ValueError, asyncio.CancelledError)

        return Deferred.fromCoroutine(run())

    def mktemp_folder(self) -> str:
        """Return a directory whose path is short enough for Unix sockets."""
        folder = tempfile.mkdtemp(prefix="relay")
        self.addCleanup(shutil.rmtree, folder)
        return folder


class CancelTests(ShellTestCase):
    def test_cancelling_deferred_cancels_call(self) -> Deferred[None]:
        async def scenario(shell: Any) -> None:
            client = await shell.connect(shell.url(), user="ann")
            started = shell.future()
            stopped = shell.future()

            async def wait(pull: object) -> None:
                started.succeed(None)
                try:
                    await shell.future()
                finally:
                    stopped.succeed("stopped")

            await client.register("wait", wait)
            call = Deferred.fromCoroutine(client.pull("wait"))
            await started
            call.cancel()
            call.addErrback(lambda failure: failure.trap(CancelledError))
            self.assertEqual(await stopped, "stopped")

        return self.run_scenario(scenario)


class TwistedClientTests(ShellTestCase):
    """Gets one test for each scenario in ``client_scenarios``."""


def _add_scenario_test(scenario: Scenario, name: str) -> None:
    def test(self: TwistedClientTests) -> Deferred[None]:
        return self.run_scenario(scenario)

    test.__doc__ = scenario.__doc__
    setattr(TwistedClientTests, f"test_{name}", test)


for _name, _scenario in Scenarios.all.items():
    _add_scenario_test(_scenario, _name)
