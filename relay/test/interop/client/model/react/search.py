"""Plays many sequences at once in one browser."""

import contextlib

from relay.test.interop.client.behaviour.driver_process import CURRENT_SOURCES
from relay.test.interop.client.model.deployment import Deployment
from relay.test.interop.client.model.react.browser import BrowserDriver
from relay.test.interop.client.model.react.checks import PageExamination
from relay.test.interop.client.model.react.player import PagePlayer
from relay.test.interop.client.model.search import PATIENCE_S, Search

CLIENT = "react"
CONCURRENCY = 12
"""With more WebSockets waiting to open, Chromium delays each further one by seconds."""


class PageSearch(Search):
    player_class = PagePlayer
    examination_class = PageExamination


@contextlib.asynccontextmanager
async def open_page_search(*, sources=CURRENT_SOURCES, patience_s=PATIENCE_S):
    """Yield a ``Search`` for cases of ``CLIENT``, with the hooks in ``sources`` and one node."""
    async with BrowserDriver(sources) as driver:
        deployment = Deployment(node_count=1)
        [node] = deployment.nodes
        web_listener, _ = node.config["listeners"]
        web_listener["websocket"] = {"origins": [driver.origin]}
        async with deployment:
            yield PageSearch(deployment, {CLIENT: driver}, patience_s, CONCURRENCY)
