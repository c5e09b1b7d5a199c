"""The pytest plugin that provides the ``relay_server`` fixture.

pytest loads this module for every project in an environment where relay is installed, even if the project does not use
relay. The module therefore imports nothing else from relay until a test uses the fixture. For the same reason, it is
not part of ``relay.testing``.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from relay.testing import RelayServer

_RUNNING = pytest.StashKey["RelayServer"]()


def pytest_addoption(parser: pytest.Parser) -> None:
    """Declare the plugin's settings in pytest's configuration file."""
    parser.addini("relay_config", "configuration file for relay_server, relative to the root directory")
    parser.addini("relay_key_name", "name of the entry of api.keys whose rights relay_server.backend has")
    parser.addini("relay_scope", "scope of relay_server: function, class, module or session", default="function")


def _scope(fixture_name: str, config: pytest.Config) -> Any:
    return config.getini("relay_scope")


@pytest.fixture(scope=_scope)
def relay_settings() -> dict[str, Any]:
    """Extra settings for ``relay_server``. Override this fixture to change them."""
    return {}


@pytest.fixture(scope=_scope)
def relay_server(pytestconfig: pytest.Config, relay_settings: dict[str, Any]) -> Iterator[RelayServer]:
    """A running relay node, with ``url``, ``http_url``, ``api_key``, ``backend`` and ``token(user)``."""
    from relay.testing import RelayServer

    file = pytestconfig.getini("relay_config")
    config = pytestconfig.rootpath / file if file else None
    with RelayServer(relay_settings, config=config, key_name=pytestconfig.getini("relay_key_name")) as server:
        pytestconfig.stash[_RUNNING] = server
        yield server
        del pytestconfig.stash[_RUNNING]


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any]:
    """Add the end of the node's log to the report of a failed test that uses it."""
    report = (yield).get_result()
    server = item.config.stash.get(_RUNNING, None)
    if report.failed and server is not None and "relay_server" in getattr(item, "fixturenames", ()):
        report.sections.append(("relay log", server.log_tail))
