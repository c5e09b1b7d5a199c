"""Describes where a project runs in production: its public name, its hosts and its store."""

from __future__ import annotations

import re
from typing import Final

import msgspec
from twisted.internet.abstract import isIPAddress, isIPv6Address

from relay.cli._config_generator import LOOPBACK, Node
from relay.errors import ConfigError

DIRECTORY: Final = "production"
"""The directory of the generated files, beside the project's configuration."""
ADMIN_PORT: Final = 9080
ONE_GROUP_NODES_MAX: Final = 3
"""The largest cluster that is founded with a single Raft group for its data."""

_HOST_NAME: Final = re.compile(r"\w[\w.-]*", re.ASCII)


class Membership(msgspec.Struct, forbid_unknown_fields=True):
    """What must stay the same for as long as a cluster exists.

    Attributes:
        data_groups: The value of ``cluster.data_groups`` with which the cluster was founded.
        numbers: The node number of each current host.
        last_number: The highest number so far. A node that has left cannot return under its old one.
    """

    data_groups: int
    numbers: dict[str, int]
    last_number: int


class Site(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """The options of ``relay production``, and the cluster that they have founded, if any."""

    name: str = ""
    hosts: tuple[str, ...] = ()
    joining: tuple[str, ...] = ()
    proxies: tuple[str, ...] = ()
    origins: tuple[str, ...] = ()
    certificates: str = ""
    uses_redis: bool = False
    cluster: Membership | None = None

    @property
    def nodes(self) -> list[Node]:
        """The nodes. Without any hosts, there is one, on the machine that has the public name."""
        if self.cluster is not None:
            return [Node(number=number, host=host) for host, number in self.cluster.numbers.items()]
        return [Node(number=number, host=host) for number, host in enumerate(self.hosts or (self.name,), 1)]

    @property
    def is_one_machine(self) -> bool:
        """Whether nginx and the only node share a machine, so that the node can stay on loopback."""
        return len(self.hosts + self.joining) <= 1 and not self.proxies

    @property
    def trusted_proxies(self) -> tuple[str, ...]:
        """The addresses from which nginx connects to the nodes."""
        if self.is_one_machine:
            return (LOOPBACK,)
        return self.proxies or self.hosts + self.joining

    @property
    def certificate_directory(self) -> str:
        """The directory in which nginx finds its certificate and key."""
        return self.certificates or f"/etc/letsencrypt/live/{self.name}"

    def web_host(self, node: Node) -> str:
        """Return the host at which nginx reaches ``node``."""
        return LOOPBACK if self.is_one_machine else node.host

    def check(self) -> None:
        """Raise ``ConfigError`` for an invalid option. Valid ones need no quoting for nginx or a shell."""
        if not _HOST_NAME.fullmatch(self.name):
            raise ConfigError("--name: give the public host name without a scheme or port, as in chat.example.org")
        for origin in self.origins:
            if not re.fullmatch(r"[a-z][a-z-]*://[^/\s]+", origin):
                raise ConfigError(f"--origin {origin}: give a scheme and a host, as in https://app.example.org")
        if not re.fullmatch(r"/[\w./-]+", self.certificate_directory):
            raise ConfigError("--certificates: give an absolute path without spaces, as in /etc/ssl/chat")

        hosts = self.hosts + self.joining
        for host in hosts:
            if not _HOST_NAME.fullmatch(host) and not _is_ip_address(host):
                raise ConfigError(f"--host {host}: give a host name or an IP address, without a port")
        if len(set(hosts)) < len(hosts):
            raise ConfigError("give each host once; to use several cores of a host, set `workers`")

        for proxy in self.proxies:
            if not _is_ip_address(proxy):
                raise ConfigError(f"--proxy {proxy}: give the IP address from which nginx connects")
        if self.proxies and not hosts:
            raise ConfigError("--proxy needs --host, the address at which nginx reaches the node")
        if not all(map(_is_ip_address, self.trusted_proxies)):
            raise ConfigError("the nodes recognize nginx by its IP address; add --proxy with that address")

    def update_membership(self, chosen_data_groups: int | None) -> None:
        """Found the cluster, or number its new hosts. ``chosen_data_groups`` is the project's own value, if any."""
        if self.uses_redis:
            self.cluster = None
        if self.cluster is not None:
            self._renumber(self.cluster)
        elif self.joining:
            raise ConfigError("--join adds a node to a cluster, and this site has none; list all hosts with --host")
        elif len(self.hosts) > 1 and not self.uses_redis:
            data_groups = chosen_data_groups
            if data_groups is None:
                data_groups = 1 if len(self.hosts) <= ONE_GROUP_NODES_MAX else 0
            numbers = {host: number for number, host in enumerate(self.hosts, 1)}
            self.cluster = Membership(data_groups, numbers, last_number=len(numbers))

    def _renumber(self, cluster: Membership) -> None:
        for host in self.hosts:
            if host not in cluster.numbers:
                raise ConfigError(
                    f"--host {host} is not in the cluster; add it with --join, "
                    "or give --reset and all options if the cluster has never been started"
                )
        for host in self.joining:
            if host not in cluster.numbers:
                cluster.last_number += 1
                cluster.numbers[host] = cluster.last_number
        current = self.hosts + self.joining
        cluster.numbers = {host: number for host, number in cluster.numbers.items() if host in current}


def _is_ip_address(host: str) -> bool:
    """Return whether ``host`` is an IPv4 or IPv6 address rather than a name."""
    return isIPAddress(host) or (isIPv6Address(host) and "%" not in host)
