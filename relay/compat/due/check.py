"""Checks the ``due_cluster`` section, with which relay joins a cluster of the Go game server framework due."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import ip_address, ip_network

from relay.config import Config
from relay.config.addresses import host_and_port
from relay.config.due import Due, DueCluster
from relay.node.checks.common import errors_from


def problems(config: Config, section: DueCluster) -> Iterator[str]:
    """Yield a message for each problem. The caller prefixes it with the section's name."""
    yield from _addresses(section)
    if config.workers != 1:
        yield ": a gate or node of due is one process; use workers: 1"
    if not section.peers and (config.registry is None or config.registry.kind == "kubernetes"):
        yield ".peers: list the peers, or configure a registry other than Kubernetes"
    if len({each.id for each in section.peers}) < len(section.peers):
        yield ".peers: an id is given twice"
    if section.role == "gate":
        if not any("due" in each.protocols for each in config.listeners):
            yield ".role: a gate needs a listener with due in its protocols"
        if section.clients != Due():
            yield ".clients: has no effect on a gate; each listener has a section due"
    else:
        if section.clients.encryptor is not None:
            from relay.compat.due.protocol.encryption import encryptor_of  # only needed with an encryptor

            yield from errors_from(".clients.encryptor", encryptor_of, section.clients.encryptor)
        if section.locator is not None:
            yield ".locator: has no effect on a node"
        if not (config.auth.anonymous.enabled and config.auth.allow_anonymous):
            yield ".role: the clients of gates are anonymous and on other machines; set auth.allow_anonymous: true"


def _addresses(section: DueCluster) -> Iterator[str]:
    try:
        own_address = ip_address(host_and_port(section.address)[0])
        if own_address.is_unspecified:
            yield ".address: this address is advertised to peers; use one at which they can reach this machine"
        elif not (own_address.is_loopback or section.allow):
            yield ".allow: any peer that connects can act as any user; list the networks of your gates and nodes"
    except ValueError as error:
        yield f".address: {error}"
    others = [(f"peers[{index}].address", host_and_port, each.address) for index, each in enumerate(section.peers)]
    if section.locator is not None:
        others.append(("locator.address", host_and_port, section.locator.address))
        others += [(f"locator.seeds[{at}]", host_and_port, each) for at, each in enumerate(section.locator.seeds)]
    for key, read, text in (*others, *(("allow", _network, each) for each in section.allow)):
        try:
            read(text)
        except ValueError as error:
            yield f".{key}: {error}"


def _network(text: str) -> object:
    return ip_network(text, strict=False)
