"""The ways in which a token ends. Each has the arguments for ``sign`` that make such a token, and can then end it."""

import asyncio
import functools
import math
import time

from relay.test.interop.client.behaviour.harness import SECRET, node, unique_name

LIFETIME_S = 8


@functools.lru_cache(maxsize=1)
def _reload_lock(loop):
    return asyncio.Lock()


class Expiry:
    def __init__(self, observer):
        self.overrides = {}

    async def prepare(self):
        self.overrides["exp"] = math.ceil(time.time()) + LIFETIME_S

    async def happen(self):
        await asyncio.sleep(self.overrides["exp"] + 0.2 - time.time())


class Revocation:
    def __init__(self, observer):
        self._observer = observer
        self.overrides = {}

    async def prepare(self):
        self.overrides["jti"] = unique_name()

    async def happen(self):
        await self._observer.call("$admin.token.revoke", {"token": self.overrides["jti"]})


class KeyChange:
    """The token has an issuer of its own, which a reload removes."""

    def __init__(self, observer):
        self._observer = observer
        name = unique_name()
        self._issuer = {"name": name, "issuer": name, "algorithms": ["HS256"], "secret": SECRET + name}
        self.overrides = {"iss": name, "secret": self._issuer["secret"]}

    async def prepare(self):
        node().config["auth"]["jwt"].append(self._issuer)
        await self._reload()

    async def happen(self):
        node().config["auth"]["jwt"].remove(self._issuer)
        await self._reload()

    async def _reload(self):
        # Other scenarios are reloading too, so the node must never see a file that is half written.
        async with _reload_lock(asyncio.get_running_loop()):
            node().write_config()
            await self._observer.call("$admin.node.reload", {})


ENDINGS = (Expiry, Revocation, KeyChange)
