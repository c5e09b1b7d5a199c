"""The ``$config.…`` procedures, which store application configuration in the key-value store.

Procedures:
    put(name, text, format, revision): Parses and stores the text, or rejects it. Returns the new revision.
    get(name): Returns the entry's name, revision, format and text, and the parsed text as JSON in ``value``.
    watch(name): Streams the result of ``get`` now and after each change. Revision 0 means that the entry does
        not exist. A slow client skips to the latest revision.
    delete(name): Returns whether the entry existed.

Entries are stored under the key ``relay.config.REALM/NAME``. A client needs permission to call the procedure. It also
needs the ``subscribe`` permission on ``config.NAME`` to read an entry, and the ``publish`` permission on that name to
write it. ``relay.node.config_sources`` mirrors entries from outside.

A text is parsed once, before it is stored, so every replica and every replay of the log has the same value. YAML is
read as YAML 1.2. Stored by relay 1.1: an entry with the value of YAML 1.1, which it keeps.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from functools import partial
from typing import Annotated, Any, Final, Literal
from urllib.parse import quote
from xml.etree import ElementTree

import msgspec
import yaml
from msgspec import Meta
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorFromThreads

from relay import app, errors
from relay.config import Config
from relay.config.config_sources import ConfigSource
from relay.config.loader.parser_limits import TooComplex, check_xml
from relay.config.loader.parsers import describe_yaml_error, parse_json, parse_toml
from relay.config.loader.yaml_versions import FREE_FORM, describe_ambiguities, load_yaml
from relay.config.registry import Registry
from relay.core.authorization import require
from relay.core.external_authorization import consult_authorizer
from relay.core.sessions.session import Session
from relay.keys.kv.commands import Compare, Delete, Event, Pair, Put, Result, Step, Txn
from relay.keys.kv_client import KeyValueClient
from relay.node.config_sources.capacity import Capacity
from relay.node.config_sources.documents import Format as Format
from relay.node.config_sources.records import MirroredEntries, decode_content, record_key
from relay.node.workers.forwarded_caller import ForwardedCaller
from relay.util.threads import PARSING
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


class ConfigName(msgspec.Struct, forbid_unknown_fields=True):
    """A request that names a configuration entry."""

    name: str


class StoredConfig(msgspec.Struct, frozen=True):
    """A configuration entry as it is stored in its key, encoded as JSON."""

    format: str = ""
    text: str = ""
    value: Any = None


def entry_key(realm: str, name: str) -> str:
    """Return the key in which an entry is stored."""
    return f"{KEYS}{quote(realm, safe='')}/{name}"


def encode_entry(text: str, text_format: Format, replaced: Pair | None = None, *, quotes_text: bool = True) -> bytes:
    """Parse ``text`` and encode the entry for storage. Raise ``BadBody`` if it is invalid.

    Args:
        replaced: The entry that is stored under the same name.
        quotes_text: Turn this off if the error is for the log, because the faulty line may hold a secret.
    """
    try:
        value = _parse_yaml(text, replaced) if text_format == "yaml" else _PARSERS[text_format](text)
        return msgspec.json.encode(StoredConfig(text_format, text, value))
    except TooComplex as error:
        raise errors.BadBody(f"text: {error}") from None
    except _PARSE_ERRORS as error:
        problem = " ".join(str(error).split()).lstrip(": ")
        if not quotes_text and isinstance(error, yaml.MarkedYAMLError):
            line = "" if error.problem_mark is None else f" (line {error.problem_mark.line + 1})"
            problem = describe_yaml_error(error, text) + line
        raise errors.BadBody(f"text: not {text_format}: {problem}") from None


def _parse_yaml(text: str, replaced: Pair | None) -> object:
    """Return the value in YAML 1.2. Raise ``BadBody`` if it is ambiguous, and its author may expect that of 1.1."""
    document = load_yaml(text, FREE_FORM, allows_aliases=False)
    if not document.ambiguities:
        return document.value
    if document.declares_1_1:
        reason = "it declares YAML 1.1, but relay reads YAML 1.2"
    elif replaced is not None and _has_value_of_yaml_1_1(replaced):
        reason = "the stored version was read as YAML 1.1, but this one would be read as YAML 1.2"
    else:
        return document.value
    raise errors.BadBody(f"text: {reason}; {describe_ambiguities(document.ambiguities)}")


def _has_value_of_yaml_1_1(entry: Pair) -> bool:
    """Return whether a stored value is not what YAML 1.2 makes of the stored text."""
    try:
        content = decode_content(entry)
    except msgspec.MsgspecError, UnicodeDecodeError:
        return False  # Somebody has written the key directly, so it holds no document.
    if content.format != "yaml":
        return False
    try:
        value = load_yaml(content.text, FREE_FORM, allows_aliases=False).value
        stored = msgspec.json.decode(entry.value, type=StoredConfig)
        return bool(stored.value != msgspec.json.decode(msgspec.json.encode(value)))
    except (*_PARSE_ERRORS, msgspec.MsgspecError):
        return True  # The text had a value when it was stored, and has none in YAML 1.2.


def _parse_xml(text: str) -> object:
    check_xml(text)
    root = ElementTree.fromstring(text)
    return {root.tag: _convert_element(root)}


def _convert_element(element: ElementTree.Element) -> object:
    """Convert an XML element to its text or to a dict.

    The dict holds the attributes, as ``@NAME``, and the child elements. Children that share a tag become a list.
    """
    children: dict[str, list[object]] = {}
    for child in element:
        children.setdefault(child.tag, []).append(_convert_element(child))

    fields: dict[str, object] = {f"@{name}": value for name, value in element.attrib.items()}
    for tag, values in children.items():
        fields[tag] = values[0] if len(values) == 1 else values

    text = (element.text or "").strip()
    if not fields:
        return text
    if text:
        fields["#text"] = text
    return fields


_PARSERS: Final[dict[str, Callable[[str], object]]] = {
    "json": parse_json,
    "toml": parse_toml,
    "xml": _parse_xml,
    "text": str,
}


@app.route(PREFIX)
class AppConfig:
    """Implements the ``$config`` procedures.

    Args:
        in_thread: Runs a function in a thread. It is used for parsing, because a long YAML text could otherwise block
            the reactor for longer than the Raft election timeout.
        sources: The sources that this node has configured.
        registry: The settings of the registry that holds some of those.
    """

    __relay_refuses_unknown_arguments__ = True  # A misspelt ``revision`` would make a write unconditional.

    def __init__(
        self,
        keys: KeyValueClient,
        in_thread: Callable[..., Awaitable[Any]],
        sources: Sequence[ConfigSource] = (),
        registry: Registry | None = None,
    ) -> None:
        self._keys = keys
        self._mirrored = MirroredEntries(sources)
        self._registry = registry
        self._in_thread = in_thread
        self._waiters: dict[str, set[Deferred[None]]] = {}
        self._is_listening = False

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
        key = await _authorized_key(ctx, name, "publish")
        compare = () if revision is None else (Compare(key, "mod", "=", revision),)
        realm = ctx.session.realm.name
        self._mirrored.check_name(self._keys.state, realm, name)
        if format == "yaml":  # Whether the text is ambiguous depends on the stored entry, so that must be current.
            await self._keys.wait_for_import()
            await self._keys.read_barrier()
        entry = await self._in_thread(encode_entry, text, format, self._keys.state.keys.get(key))
        self._check_capacity(realm, name, text)
        result = await self._change(realm, name, (Put(key, entry),), compare)
        if not result.succeeded:
            raise errors.Conflict(f"{name} is not at revision {revision}: get it again")
        return {"revision": result.revision}

    def _check_capacity(self, realm: str, name: str, text: str) -> None:
        """Raise ``Full`` if the entry would be written to a source that has no room for it."""
        source = self._mirrored.writable_source_of(realm, name)
        if source is None:
            return
        base = entry_key(realm, f"{source.prefix}.")
        entries = self._keys.state.keys.with_prefix(base)
        sizes = {pair.key.removeprefix(base): _text_bytes(pair) for pair in entries}
        Capacity(source, self._registry).check_write(sizes, name.removeprefix(f"{source.prefix}."), len(text.encode()))

    @app.pull
    async def delete(self, ctx: app.Context, request: ConfigName) -> dict[str, bool]:
        """Delete an entry and report whether it existed."""
        key = await _authorized_key(ctx, request.name, "publish")
        realm = ctx.session.realm.name
        steps: tuple[Step, ...] = (Delete(key),)
        record = record_key(realm, request.name)
        has_record = self._keys.state.keys.get(record) is not None
        if has_record and not self._mirrored.is_mirrored(self._keys.state, realm, request.name):
            steps += (Delete(record),)  # It is left over from a source that has been removed.

        result = await self._change(realm, request.name, steps, ())
        if not result.succeeded:
            raise errors.Conflict(f"the source of {request.name} has just changed it; try again")
        return {"deleted": bool(result.outputs[0])}

    async def _change(self, realm: str, name: str, steps: tuple[Step, ...], compare: tuple[Compare, ...]) -> Result:
        """Run a transaction on an entry, or raise ``Denied`` if a read-only source would undo it."""
        await self._keys.wait_for_import()
        self._mirrored.check_change(self._keys.state, realm, name)
        if self._mirrored.is_under_read_only_source(realm, name):
            # The mirror may have taken the entry over in a transaction that this node has not applied yet.
            compare += (Compare(record_key(realm, name), "version", "=", 0),)
        result = await self._keys.execute(Txn(steps, compare))
        if not result.succeeded:
            self._mirrored.check_change(self._keys.state, realm, name)
        return result

    @app.pull
    async def get(self, ctx: app.Context, request: ConfigName) -> dict[str, object]:
        """Return the current entry, or raise ``NotFound``."""
        name = request.name
        key = await _authorized_key(ctx, name, "subscribe")
        await self._keys.wait_for_import()
        await self._keys.read_barrier()
        if not self._revision(key):
            raise errors.NotFound(f"there is no configuration {name}")
        return self._describe(key, name)

    @app.pull
    async def watch(self, ctx: app.Context, request: ConfigName) -> AsyncGenerator[dict[str, object]]:
        """Stream the current entry and each later change."""
        name = request.name
        key = await _authorized_key(ctx, name, "subscribe")
        await self._keys.wait_for_import()
        if not self._is_listening:  # all clients share one watcher, because a node has a limited number
            self._keys.listen(KEYS, self._keys_changed)
            self._is_listening = True
        await self._keys.read_barrier()

        while True:
            await _authorized_key(ctx, name, "subscribe")  # permissions may have changed
            last_revision = self._revision(key)
            yield self._describe(key, name)
            while self._revision(key) == last_revision:
                await self._wait_for_change(key)

    async def _wait_for_change(self, key: str) -> None:
        waiter: Deferred[None] = Deferred()
        waiters = self._waiters.setdefault(key, set())
        waiters.add(waiter)
        try:
            await waiter
        finally:
            waiters.discard(waiter)
            if not waiters and self._waiters.get(key) is waiters:
                del self._waiters[key]

    def _keys_changed(self, events: list[Event] | None) -> None:
        changed_keys = list(self._waiters) if events is None else {event.pair.key for event in events}
        for key in changed_keys:
            if key in self._waiters:  # wake them later, because log entries are being applied
                self._keys.clock.callLater(0, _wake, self._waiters.pop(key))

    def _revision(self, key: str) -> int:
        pair = self._keys.state.keys.get(key)
        return 0 if pair is None else pair.mod_revision

    def _describe(self, key: str, name: str) -> dict[str, object]:
        pair = self._keys.state.keys.get(key)
        try:
            entry = StoredConfig() if pair is None else msgspec.json.decode(pair.value, type=StoredConfig)
        except msgspec.MsgspecError, UnicodeDecodeError:
            raise errors.Conflict(f"the key {key} was not written by {PREFIX}.put") from None
        except RecursionError:  # Stored by relay 0.6: such documents.
            raise errors.Conflict(f"{name} is nested too deeply to be read; replace or delete it") from None
        return {"name": name, "revision": self._revision(key), **msgspec.structs.asdict(entry)}


def _text_bytes(entry: Pair) -> int:
    try:
        return len(decode_content(entry).text.encode())
    except msgspec.MsgspecError, UnicodeDecodeError:
        return 0  # It gets no document, and the mirror reports it.


def _wake(waiters: set[Deferred[None]]) -> None:
    for waiter in list(waiters):
        if not waiter.called:
            waiter.callback(None)


async def check_channel(session: Session, action: Literal["publish", "subscribe"], channel: str) -> None:
    """Raise ``RelayError`` unless the permissions and the authorizer of ``session`` allow ``action`` on ``channel``."""
    if isinstance(session, ForwardedCaller):
        await session.check_channel(action, channel)
        return
    require(session.identity.permissions, action, "channel", channel)
    await consult_authorizer(session, action, "channel", channel)


async def _authorized_key(ctx: app.Context, name: str, action: Literal["publish", "subscribe"]) -> str:
    """Return the storage key for ``name``. Raise ``BadName`` if it is invalid, or ``Denied`` without permission."""
    check_name(f"config.{name}")
    await check_channel(ctx.session, action, f"config.{name}")
    return entry_key(ctx.session.realm.name, name)


def create_app_config(keys: KeyValueClient, config: Config, reactor: IReactorFromThreads) -> AppConfig:
    """Return the ``$config`` procedures of a node."""
    return AppConfig(keys, partial(PARSING.run, reactor), config.config_sources, config.registry)
