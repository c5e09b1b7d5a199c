"""The ``$config.…`` procedures, which store application configuration in the cluster's key-value store.

Procedures:
    put(name, text, format, revision): Parses and stores the text, or rejects it. Returns the new revision.
    get(name): Returns the entry's name, revision, format and text, and the parsed text as JSON in ``value``.
    watch(name): Streams the result of ``get`` now and after each change. Revision 0 means that the entry does
        not exist. A slow client skips to the latest revision.
    delete(name): Returns whether the entry existed.

Entries are stored under the key ``relay.config.REALM/NAME``. A client needs permission to call the procedure. It also
needs the ``subscribe`` permission on ``config.NAME`` to read an entry, and the ``publish`` permission on that name to
write it.
"""

from __future__ import annotations

import tomllib
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Annotated, Any, Final, Literal
from urllib.parse import quote
from xml.etree import ElementTree

import msgspec
import yaml
from msgspec import Meta
from twisted.internet.defer import Deferred

from relay import app, errors
from relay.cluster.coordination.kv_client import KeyValueClient
from relay.cluster.kv.commands import Compare, Delete, Event, Put, Txn
from relay.config.loader.parsers import parse_json, parse_yaml
from relay.core.authorization import consult_authorizer, require
from relay.wire.names import check_name

PREFIX: Final = "$config"
KEYS: Final = "relay.config."
TEXT_LETTERS_MAX: Final = 65_536
"""The maximum length of an entry's text.

The text plus its parsed value must also fit within ``cluster.keys.value_bytes_max``.
"""
_PARSE_ERRORS: Final = (
    ValueError,
    TypeError,
    OverflowError,
    RecursionError,
    SyntaxError,
    yaml.YAMLError,
    errors.ConfigError,
)

Format = Literal["json", "yaml", "toml", "xml", "text"]


class ConfigName(msgspec.Struct, forbid_unknown_fields=True):
    """A request that names a configuration entry."""

    name: str


class StoredConfig(msgspec.Struct, frozen=True):
    """A configuration entry as it is stored in its key, encoded as JSON."""

    format: str = ""
    text: str = ""
    value: Any = None


def encode_entry(text: str, text_format: Format) -> bytes:
    """Parse ``text`` and encode the entry for storage. Raise ``BadBody`` if it is invalid."""
    try:
        return msgspec.json.encode(StoredConfig(text_format, text, _READERS[text_format](text)))
    except _PARSE_ERRORS as error:
        raise errors.BadBody(f"text: not {text_format}: {' '.join(str(error).split()).lstrip(': ')}") from None


def _yaml(text: str) -> object:
    if any(isinstance(each, yaml.AliasEvent) for each in yaml.parse(text, yaml.SafeLoader)):
        raise ValueError("aliases are not allowed, because they can expand to any size")
    return parse_yaml(text)


class _NoTypes(ElementTree.TreeBuilder):
    def doctype(self, name: str, pubid: str | None, system: str | None) -> None:
        """Reject DOCTYPE declarations, because they can define entities."""
        raise ValueError("a DOCTYPE is not allowed")


def _xml(text: str) -> object:
    root = ElementTree.fromstring(text, ElementTree.XMLParser(target=_NoTypes()))
    return {root.tag: _element(root)}


def _element(element: ElementTree.Element) -> object:
    """Convert an XML element to its text or to a dict.

    The dict holds the attributes, as ``@NAME``, and the child elements. Children that share a tag become a list.
    """
    children: dict[str, list[object]] = {}
    for each in element:
        children.setdefault(each.tag, []).append(_element(each))
    found: dict[str, object] = {f"@{name}": value for name, value in element.attrib.items()}
    found |= {name: each[0] if len(each) == 1 else each for name, each in children.items()}
    text = (element.text or "").strip()
    return found | ({"#text": text} if text else {}) if found else text


_READERS: Final[dict[str, Callable[[str], object]]] = {
    "json": parse_json,
    "yaml": _yaml,
    "toml": tomllib.loads,
    "xml": _xml,
    "text": str,
}


@app.route(PREFIX)
class AppConfig:
    """Implements the ``$config`` procedures.

    Args:
        in_thread: Runs a function in a thread. It is used for parsing, because a long YAML text could otherwise block
            the reactor for longer than the Raft election timeout.
    """

    def __init__(self, keys: KeyValueClient, in_thread: Callable[..., Awaitable[bytes]]) -> None:
        self._keys = keys
        self._in_thread = in_thread
        self._watching: dict[str, set[Deferred[None]]] = {}
        self._listens = False

    @app.pull
    async def put(
        self,
        ctx: app.Context,
        name: str,
        text: Annotated[str, Meta(max_length=TEXT_LETTERS_MAX)],
        format: Format = "json",
        revision: Annotated[int, Meta(ge=0, le=2**63 - 1)] | None = None,
    ) -> dict[str, int]:
        """Store an entry and return its new revision.

        If ``revision`` is given, raise ``Conflict`` unless the entry is at that revision. Use 0 to require a new entry.
        """
        key = await _key(ctx, name, "publish")
        compare = () if revision is None else (Compare(key, "mod", "=", revision),)
        result = await self._keys.execute(Txn((Put(key, await self._in_thread(encode_entry, text, format)),), compare))
        if not result.succeeded:
            raise errors.Conflict(f"{name} is not at revision {revision}: get it again")
        return {"revision": result.revision}

    @app.pull
    async def delete(self, ctx: app.Context, request: ConfigName) -> dict[str, bool]:
        """Delete an entry and report whether it existed."""
        result = await self._keys.execute(Txn((Delete(await _key(ctx, request.name, "publish")),)))
        return {"deleted": bool(result.outputs[0])}

    @app.pull
    async def get(self, ctx: app.Context, request: ConfigName) -> dict[str, object]:
        """Return the current entry, or raise ``NotFound``."""
        name, key = request.name, await _key(ctx, request.name, "subscribe")
        await self._keys.barrier()
        if not self._revision(key):
            raise errors.NotFound(f"there is no configuration {name}")
        return self._describe(key, name)

    @app.pull
    async def watch(self, ctx: app.Context, request: ConfigName) -> AsyncGenerator[dict[str, object], None]:
        """Stream the current entry and each later change."""
        name, key = request.name, await _key(ctx, request.name, "subscribe")
        if not self._listens:  # all clients share one watcher, because a node has a limited number
            self._keys.listen(KEYS, self._changed)
            self._listens = True
        await self._keys.barrier()
        while True:
            await _key(ctx, name, "subscribe")  # permissions may have changed
            last_revision = self._revision(key)
            yield self._describe(key, name)
            while self._revision(key) == last_revision:
                await self._change(key)

    async def _change(self, key: str) -> None:
        waiting: Deferred[None] = Deferred()
        watching = self._watching.setdefault(key, set())
        watching.add(waiting)
        try:
            await waiting
        finally:
            watching.discard(waiting)
            if not watching and self._watching.get(key) is watching:
                del self._watching[key]

    def _changed(self, events: list[Event] | None) -> None:
        for key in list(self._watching) if events is None else {each.pair.key for each in events}:
            if key in self._watching:  # wake them later, because log entries are being applied
                self._keys.clock.callLater(0, _wake, self._watching.pop(key))

    def _revision(self, key: str) -> int:
        pair = self._keys.state.keys.get(key)
        return 0 if pair is None else pair.mod_revision

    def _describe(self, key: str, name: str) -> dict[str, object]:
        pair = self._keys.state.keys.get(key)
        try:
            found = StoredConfig() if pair is None else msgspec.json.decode(pair.value, type=StoredConfig)
        except msgspec.MsgspecError:
            raise errors.Conflict(f"the key {key} was not written by {PREFIX}.put") from None
        return {"name": name, "revision": self._revision(key), **msgspec.structs.asdict(found)}


def _wake(watching: set[Deferred[None]]) -> None:
    for each in list(watching):
        if not each.called:
            each.callback(None)


async def _key(ctx: app.Context, name: str, action: Literal["publish", "subscribe"]) -> str:
    """Return the storage key for ``name``. Raise ``BadName`` if it is invalid, or ``Denied`` without permission."""
    check_name(f"config.{name}")
    require(ctx.session.identity.permissions, action, "channel", f"config.{name}")
    await consult_authorizer(ctx.session, action, "channel", f"config.{name}")
    return f"{KEYS}{quote(ctx.session.realm.name, safe='')}/{name}"
