"""Access to relay, shared by the back end and the worker."""

import os
from functools import cache

from relay.backend import Backend

MENTIONS_QUEUE = "jobs.mentions"


@cache
def get_relay() -> Backend:
    """Return this process's Backend, which signs tokens and calls relay's HTTP API."""
    return Backend(os.environ["RELAY_HTTP_URL"], api_key=os.environ["RELAY_API_KEY"], secret=os.environ["TOKEN_KEY"])
