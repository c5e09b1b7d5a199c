"""Checks the settings for due: ``due_cluster``, a listener's ``due`` section, and ``due_mesh`` services."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import ip_address, ip_network

from relay.config import Config, Listener
from relay.config.addresses import host_and_port
from relay.config.due import Due, DueCluster
from relay.node.checks.common import check_section_is_used, errors_from, has_duplicates


def check_due(config: Config) -> Iterator[str]:
    """Yield a message for each problem outside the listeners."""
    if config.registry is not None and config.registry.kind == "kubernetes":
        for index, service in enumerate(config.registry.services):
            if service.due_mesh:
                key = f"registry.services[{index}].due_mesh"
                yield f"{key}: due cannot register in Kubernetes; choose another registry.kind"

    if config.due_cluster is not None:
        for problem in _check_cluster(config, config.due_cluster):
            yield f"due_cluster{problem}"


def check_listener(listener: Listener, path: str) -> Iterator[str]:
    """Yield a message for each problem in the listener's ``due`` section."""
    yield from check_section_is_used(listener, path, "due")
    if has_duplicates([mapping.route for mapping in listener.due.routes]):
        yield f"{path}.due.routes: a route is given twice"
    if has_duplicates([mapping.name for mapping in listener.due.routes]):
        yield f"{path}.due.routes: a name is given twice"
    yield from _check_encryptor(listener.due, f"{path}.due")


def _check_encryptor(section: Due, path: str) -> Iterator[str]:
    if section.encryptor is not None:
        from relay.compat.due.protocol.encryption import encryptor_of  # only needed with an encryptor

        yield from errors_from(f"{path}.encryptor", encryptor_of, section.encryptor)


def _check_cluster(config: Config, section: DueCluster) -> Iterator[str]:
    """Yield a message for each problem. The caller prefixes it with the section's name."""
    yield from _check_addresses(section)
    if config.workers != 1:
        yield ": a gate or node of due is one process; use workers: 1"
    if not section.peers and (config.registry is None or config.registry.kind == "kubernetes"):
        yield ".peers: list the peers, or configure a registry other than Kubernetes"
    if has_duplicates([peer.id for peer in section.peers]):
        yield ".peers: an id is given twice"

    if section.role == "gate":
        if not any("due" in listener.protocols for listener in config.listeners):
            yield ".role: a gate needs a listener with due in its protocols"
        if section.clients != Due():
            yield ".clients: has no effect on a gate; each listener has a section due"
    else:
        yield from _check_encryptor(section.clients, ".clients")
        if section.locator is not None:
            yield ".locator: has no effect on a node"
        if not (config.auth.anonymous.enabled and config.auth.allow_anonymous):
            yield ".role: the clients of gates are anonymous and on other machines; set auth.allow_anonymous: true"


def _check_addresses(section: DueCluster) -> Iterator[str]:
    try:
        own_address = ip_address(host_and_port(section.address)[0])
        if own_address.is_unspecified:
            yield ".address: this address is advertised to peers; use one at which they can reach this machine"
        elif not (own_address.is_loopback or section.allow):
            yield ".allow: any peer that connects can act as any user; list the networks of your gates and nodes"
    except ValueError as error:
        yield f".address: {error}"

    addresses = {f"peers[{index}].address": peer.address for index, peer in enumerate(section.peers)}
    if section.locator is not None:
        addresses["locator.address"] = str(section.locator.address)
        addresses |= {f"locator.seeds[{index}]": seed for index, seed in enumerate(section.locator.seeds)}
    for key, address in addresses.items():
        try:
            host_and_port(address)
        except ValueError as error:
            yield f".{key}: {error}"

    for network in section.allow:
        try:
            ip_network(network, strict=False)
        except ValueError as error:
            yield f".allow: {error}"
