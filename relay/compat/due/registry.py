"""Reads and writes the registry entries of the "due" game server framework.

In etcd, an entry is a JSON document. In Consul and Nacos, each field is a separate metadata value, and lists are
encoded as JSON. Consul limits the length of a value. In Consul, each route is therefore written in the short form
``NUMBER-FLAGS``, and the list of routes is split across the keys ``routes-0``, ``routes-1`` and so on.

The due framework does not support ZooKeeper or ServiceComb. relay uses the etcd format in ZooKeeper, and the Nacos
format in ServiceComb.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

import msgspec

from relay.bridges.registries import base
from relay.bridges.registries.base import Record, RecordCatalog
from relay.compat.due.protocol.instances import Instance, Route, parse_instance
from relay.config.addresses import format_host_port

MESH: Final = "mesh"
"""The name under which due registers every instance that offers rpcx or gRPC services."""
JSON_FIELDS: Final = ("events", "routes", "services", "weight")
CONSUL_VALUE_MAX: Final = 512
INTERNAL, STATEFUL, AUTHORIZED = 1, 2, 4
_ROUTE: Final = re.compile(r"(-?[0-9]{1,10})-([0-9])")


class DueRegistry:
    """Lists and registers due's instances in ``catalog``, which is a registry of type ``kind``."""

    def __init__(self, catalog: RecordCatalog, kind: str) -> None:
        self._catalog = catalog
        self._kind = kind

    async def members(self, name: str) -> list[Instance]:
        """List the valid instances that are registered under ``name``. Raises ``Unavailable``.

        ``name`` is ``gate``, ``node`` or ``mesh``.
        """
        instances = [_decode(record) for record in await self._catalog.records(name)]
        return [instance for instance in instances if instance is not None]

    async def instances(self, service: str, port_name: str) -> list[base.Instance]:
        """List the rpcx or gRPC instances that offer ``service``. Raises ``Unavailable``.

        This method implements ``ServiceDirectory``.
        """
        instances = []
        for member in await self.members(MESH):
            if service in member.services:
                is_draining = member.state not in ("work", "busy")
                instance = base.instance_at(*member.address, weight=max(1, member.weight), draining=is_draining)
                if instance:
                    instances.append(instance)
        return instances

    async def register(self, instance: Instance) -> None:
        """Register this node as ``instance``, or renew its registration. Raises ``Unavailable``."""
        fields = msgspec.to_builtins(instance)
        metadata = {
            key: msgspec.json.encode(value).decode() if key in JSON_FIELDS else value for key, value in fields.items()
        }
        if self._kind == "consul":
            metadata.pop("routes", None)
            metadata |= {f"routes-{index}": value for index, value in enumerate(_format_consul_routes(instance.routes))}

        record = Record(
            instance.id, format_host_port(*instance.address), value=msgspec.json.encode(instance), metadata=metadata
        )
        await self._catalog.register_record(instance.name, record)


def _decode(record: Record) -> Instance | None:
    if record.value:
        return parse_instance(record.value)

    try:
        fields = {
            key: msgspec.json.decode(value) if key in JSON_FIELDS else value
            for key, value in record.metadata.items()
            if value
        }
        fields.setdefault("routes", list(_parse_consul_routes(record.metadata)))
        return parse_instance(msgspec.json.encode(fields))
    except msgspec.MsgspecError, RecursionError:
        return None


def _parse_consul_routes(metadata: Mapping[str, str]) -> Iterator[Route]:
    lists = (value for key, value in sorted(metadata.items()) if key.startswith("routes-"))
    for item in ",".join(lists).split(","):
        match = _ROUTE.fullmatch(item)
        if match:
            flags = int(match[2])
            yield Route(
                number=int(match[1]),
                internal=bool(flags & INTERNAL),
                stateful=bool(flags & STATEFUL),
                authorized=bool(flags & AUTHORIZED),
            )


def _format_consul_routes(routes: Iterable[Route]) -> list[str]:
    """Join the routes into as few of Consul's metadata values as possible."""
    lists: list[str] = []
    for route in routes:
        flags = route.internal * INTERNAL + route.stateful * STATEFUL + route.authorized * AUTHORIZED
        item = f"{route.number}-{flags}"
        if lists and len(lists[-1]) + 1 + len(item) <= CONSUL_VALUE_MAX:
            lists[-1] += f",{item}"
        else:
            lists.append(item)
    return lists
