"""Runs a real node for an application's tests.

::

    from relay.testing import RelayServer

    with RelayServer() as server:
        client = await connect(server.url, token=server.token("ann"))

With pytest, use the ``relay_server`` fixture. ``docs/guides/testing.md`` is the guide.

    server      starts and stops the node
    settings    adapts an application's configuration to a test
    isolation   keeps the node away from the real site's servers and files
    _process    starts, probes and stops a server process
    _fork_pool  forks nodes from processes that have already imported relay
    watchdog    cleans up if the test process is killed
"""

from relay.testing.isolation import FROM_FILE
from relay.testing.server import RelayServer, StartupError

__all__ = ["FROM_FILE", "RelayServer", "StartupError"]
