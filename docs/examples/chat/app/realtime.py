"""Access to relay, shared by the back end and the worker."""

import os
from functools import cache

from relay.backend import AsyncBackend

MENTIONS_QUEUE = "jobs.mentions"


@cache
def get_relay() -> AsyncBackend:
    """Return this process's AsyncBackend, which signs tokens and calls relay's HTTP API."""
    url = os.environ["RELAY_HTTP_URL"]
    return AsyncBackend(url, api_key=os.environ["RELAY_API_KEY"], secret=os.environ["TOKEN_KEY"])
