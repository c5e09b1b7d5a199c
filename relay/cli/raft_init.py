"""Implements ``relay cluster init``, which writes a configuration file for each node of a new cluster."""

from __future__ import annotations

import ipaddress
import json
import secrets
from pathlib import Path
from typing import Final

import click

from relay.cli.exit_codes import USAGE
from relay.util.atomic_write import PRIVATE_MODE, atomic_write

WEB_PORT: Final = 80
"""The offset of the web port from the TCP client port."""
SECRET_FILE: Final = "cluster-secret"
SECRET_BYTES: Final = 32

_FILE: Final = """\
# Node {node} of {nodes}; made by "relay raft init". Settings: docs/configuration.md; clusters: docs/cluster.md.
#
#   relay run --config={file}

data: {data}

listeners:
  - {{name: web, address: "tcp:{web}:interface=127.0.0.1", protocols: [http, websocket]}}
  - {{name: stream, address: "tcp:{stream}:interface=127.0.0.1"}}

cluster:
  name: {name}
  node: {node}
  listen: {listen}
  peers:                            # the same in all files
{peers}{secret}"""


def write_files(
    directory: str, nodes: int, hosts: tuple[str, ...], port: int, cluster_port: int, name: str, force: bool,
    as_json: bool,
) -> int:  # fmt: skip
    """Write the files and return the exit status."""
    if len(hosts) not in (1, nodes):
        raise click.UsageError(f"--host once, or {nodes} times")
    folder = Path(directory)
    one_machine = len(hosts) == 1
    local = all(map(_is_local, hosts))
    files = [folder / f"n{node}.yaml" for node in range(1, nodes + 1)]
    there = [str(each) for each in files if each.exists()]
    if there and not force:
        click.echo(f"relay: {', '.join(there)}: there already; --force replaces them", err=True)
        return USAGE
    folder.mkdir(parents=True, exist_ok=True)
    if not local:
        _write_secret(folder / SECRET_FILE, force)
    places = [
        (hosts[0] if one_machine else hosts[node - 1], cluster_port + node if one_machine else cluster_port)
        for node in range(1, nodes + 1)
    ]
    peers = "".join(
        f"    - {{node: {node}, address: {_text(f'tcp:{_escaped(host)}:{link}')}}}\n"
        for node, (host, link) in enumerate(places, 1)
    )
    for node, (file, (host, link)) in enumerate(zip(files, places, strict=True), 1):
        offset = node if one_machine else 0
        content = _FILE.format(
            node=node, nodes=nodes, file=file, name=_text(name), peers=peers,
            data=f"./relay-data/n{node}", web=port + WEB_PORT + offset, stream=port + offset,
            listen=_text(f"tcp:{link}:interface={_escaped(host)}"),
            secret="" if local else f"  secret: {{file: {_text(str(folder / SECRET_FILE))}}}\n",
        )  # fmt: skip
        file.write_text(content, "utf-8")
    if as_json:
        click.echo(json.dumps({"files": [str(each) for each in files]}))
    else:
        for each in files:
            click.echo(f"relay run --config={each}")
        if not local:
            click.echo(f"{folder / SECRET_FILE} has to be on every machine; nobody else may read it", err=True)
    return 0


def _write_secret(file: Path, force: bool) -> None:
    """Write a new secret that only the owner can read. An existing one is kept unless ``force`` is true."""
    if file.exists() and not force:
        return
    atomic_write(file, f"{secrets.token_hex(SECRET_BYTES)}\n".encode(), mode=PRIVATE_MODE)


def _is_local(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _escaped(host: str) -> str:
    """Escape ``host`` for use in an endpoint string."""
    return host.replace(":", "\\:")


def _text(value: str) -> str:
    """Quote ``value`` for YAML."""
    return json.dumps(value, ensure_ascii=False)
