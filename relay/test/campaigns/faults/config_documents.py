"""Checks that a writable source and ``$config`` end up with the last change to each document, on every node."""

from __future__ import annotations

import asyncio
import contextlib
from functools import partial
from typing import Any, Final

from relay.errors import BadBody, NotFound
from relay.test.campaigns.faults.clients import patiently
from relay.test.campaigns.faults.workload import SITES, Workload
from relay.util.atomic_write import atomic_write

PREFIX: Final = "documents"


class ConfigDocuments(Workload):
    """During the fault, each site edits and removes files, and adds, replaces and deletes entries."""

    async def prepare(self) -> dict[str, Any]:
        self._directory = self.deployment.folder / PREFIX
        self._directory.mkdir()
        self._expected: dict[str, str | None] = {}
        return {"config_sources": [{"directory": str(self._directory), "prefix": PREFIX, "writable": True}]}

    async def begin(self, tag: str) -> None:
        self._tag = tag
        self._clients = [await self.connect(site) for site in SITES]
        for site in SITES:
            for kind in ("kept", "edited", "removed", "replaced", "deleted"):
                self._edit_file(f"{kind}-{site}", f"before {tag}")
        # The source wins if both sides change a document, so let it finish first.
        self._problems = await self.converge(self._compare)

    async def act(self, site: int) -> None:
        self._edit_file(f"edited-{site}", f"during {self._tag}")
        self._edit_file(f"removed-{site}", None)
        changes = {"new": f"during {self._tag}", "replaced": f"during {self._tag}", "deleted": None}
        await asyncio.gather(*(self._edit_entry(site, f"{kind}-{site}", text) for kind, text in changes.items()))
        await self._put_deep_document(site)

    async def end(self) -> list[str]:
        return self._problems + await self.converge(self._compare)

    def _edit_file(self, name: str, text: str | None) -> None:
        file = self._directory / f"{name}.txt"
        if text is None:
            file.unlink()
        else:
            atomic_write(file, text.encode())
        self._expected[name] = text
        self.counts["files"] += 1

    async def _edit_entry(self, site: int, name: str, text: str | None) -> None:
        config = self._clients[site].config
        if text is None:
            await patiently(partial(config.delete, f"{PREFIX}.{name}"))
        else:
            await patiently(partial(config.put, f"{PREFIX}.{name}", text, format="text"))
        self._expected[name] = text
        self.counts["entries"] += 1

    async def _put_deep_document(self, site: int) -> None:
        """Try to store a document that is nested too deeply. No node may accept it."""
        name = f"deep-{site}"
        self._expected[name] = None
        with contextlib.suppress(BadBody):
            await patiently(partial(self._clients[site].config.put, f"{PREFIX}.{name}", "- " * 200, format="yaml"))

    async def _compare(self) -> list[str]:
        problems = []
        for name, expected in self._expected.items():
            found = {"the directory": self._read_file(name)}
            texts = await asyncio.gather(*(patiently(partial(self._read_entry, site, name)) for site in SITES))
            found |= {f"site {site}": text for site, text in zip(SITES, texts, strict=True)}
            problems += [
                f"{where} has {text!r} as {name}, instead of {expected!r}"
                for where, text in found.items()
                if text != expected
            ]
            if problems:
                break
        return problems

    def _read_file(self, name: str) -> str | None:
        with contextlib.suppress(FileNotFoundError):
            return (self._directory / f"{name}.txt").read_text()
        return None

    async def _read_entry(self, site: int, name: str) -> str | None:
        with contextlib.suppress(NotFound):
            return (await self._clients[site].config.get(f"{PREFIX}.{name}")).text
        return None
