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
        numbers: The node number of each current host. The order matters, because nginx runs on the first.
        last_number: The highest number so far. A node that has left cannot return under its old one.
        dropped: The numbers of the hosts that are no longer listed, in case that was a mistake.
        lost: The host of each node that ``deploy.sh`` is to remove, because it has been replaced.
    """

    data_groups: int
    numbers: dict[str, int]
    last_number: int
    dropped: dict[str, int] = {}
    lost: dict[int, str] = {}

    def number_new_host(self, host: str) -> None:
        """Give ``host`` a number that no node has had."""
        self.last_number += 1
        self.numbers[host] = self.last_number
        self.dropped.pop(host, None)


class Site(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """The options of ``relay production``, and the cluster that they have founded, if any.

    Attributes:
        replacements: The hosts that have taken the place of lost ones since all hosts were last listed.
        ssh_names: The name under which SSH reaches a host, if that is another.
    """

    name: str = ""
    hosts: tuple[str, ...] = ()
    joining: tuple[str, ...] = ()
    proxies: tuple[str, ...] = ()
    origins: tuple[str, ...] = ()
    certificates: str = ""
    uses_redis: bool = False
    cluster: Membership | None = None
    replacements: tuple[str, ...] = ()
    ssh_user: str = "root"
    ssh_names: dict[str, str] = {}

    @property
    def nodes(self) -> list[Node]:
        """The nodes. Without any hosts, there is one, on the machine that has the public name."""
        if self.cluster is not None:
            return [Node(number=number, host=host) for host, number in self.cluster.numbers.items()]
        return [Node(number=number, host=host) for number, host in enumerate(self.hosts or (self.name,), 1)]

    @property
    def known_hosts(self) -> tuple[str, ...]:
        """Every machine that the site has, or that its cluster remembers."""
        dropped = () if self.cluster is None else self.cluster.dropped
        return (*self.hosts, *self.joining, *self.proxies, *dropped)

    @property
    def nginx_hosts(self) -> tuple[str, ...]:
        """The machines that run nginx."""
        return self.proxies or (self.nodes[0].host,)

    @property
    def sudo(self) -> str:
        """The words that make the SSH user root, if any are needed."""
        return "" if self.ssh_user == "root" else "sudo -n"

    @property
    def is_one_machine(self) -> bool:
        """Whether nginx and the only node share a machine, so that the node can stay on loopback."""
        return len(self.hosts + self.joining) <= 1 and not self.proxies

    @property
    def trusted_proxies(self) -> tuple[str, ...]:
        """The addresses from which nginx connects to the nodes."""
        if self.is_one_machine:
            return (LOOPBACK,)
        hosts = self.hosts + self.joining
        if not self.proxies or all(map(_is_ip_address, hosts)):
            return self.proxies or hosts
        # Debian resolves a machine's own name to a loopback address, so nginx may reach its own host's node from there.
        return tuple(dict.fromkeys((*self.proxies, LOOPBACK)))

    @property
    def certificate_directory(self) -> str:
        """The directory in which nginx finds its certificate and key."""
        return self.certificates or f"/etc/letsencrypt/live/{self.name}"

    def web_host(self, node: Node) -> str:
        """Return the host at which nginx reaches ``node``."""
        return LOOPBACK if self.is_one_machine else node.host

    def ssh_destination(self, host: str) -> str:
        """Return the argument with which ``ssh`` logs in to ``host``."""
        return f"{self.ssh_user}@{self.ssh_names.get(host, host)}"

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
            raise ConfigError(
                "give each host once; to use several cores of a host, set `workers`, and for a host that has lost its "
                "data, give --replace with its address twice"
            )
        if not _HOST_NAME.fullmatch(self.ssh_user):
            raise ConfigError(f"--ssh-user {self.ssh_user}: give the name of a user who is root or may use sudo")
        for name in self.ssh_names.values():
            if not _HOST_NAME.fullmatch(name) and not _is_ip_address(name):
                raise ConfigError(f"--ssh-name {name}: give only a name or an address; ~/.ssh/config can add a port")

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

    def replace_host(self, old: str, new: str) -> None:
        """Put ``new`` in the place of the lost host ``old``. They are the same for a host that has been rebuilt."""
        if old not in self.hosts and new in self.replacements:
            return  # The command has been repeated.
        if old not in self.hosts or len(self.hosts) < 2:
            raise ConfigError(
                f"--replace {old}: give one of several hosts ({', '.join(self.hosts) or 'this site has none'}); "
                "to replace the only one, give --host, and restore a backup"
            )
        if self.joining:
            raise ConfigError("--replace: first finish the earlier --join, by listing all hosts with --host")
        if self.cluster is not None and len(self.hosts) == 2:
            raise ConfigError(
                '--replace: one node of two is no majority; see "Losing the majority" in '
                "docs/deployment/cluster-operations.md"
            )

        self.hosts = tuple(new if host == old else host for host in self.hosts)
        self.replacements = (*(host for host in self.replacements if host != old), new)
        if self.cluster is not None:
            self._replace_member(self.cluster, old, new)

    def forget_replacements(self) -> None:
        """Take the hosts as they are listed, so that ``deploy.sh`` no longer changes the cluster's voters."""
        self.replacements = ()
        if self.cluster is not None:
            self.cluster.lost = {}

    def _replace_member(self, cluster: Membership, old: str, new: str) -> None:
        order = [new if host == old else host for host in cluster.numbers]
        old_number = cluster.dropped[old] = cluster.numbers.pop(old)
        cluster.lost[old_number] = old
        cluster.number_new_host(new)
        cluster.numbers = {host: cluster.numbers[host] for host in order}

    def _renumber(self, cluster: Membership) -> None:
        for position, host in enumerate(self.hosts):
            if host in cluster.dropped:
                entries = list(cluster.numbers.items())
                entries.insert(position, (host, cluster.dropped.pop(host)))
                cluster.numbers = dict(entries)
            elif host not in cluster.numbers:
                raise ConfigError(
                    f"--host {host} is not in the cluster; add it with --join or --replace, "
                    "or give --reset and all options if the cluster has never been started"
                )
        for host in self.joining:
            if host not in cluster.numbers:
                cluster.number_new_host(host)
        for host in cluster.numbers.keys() - {*self.hosts, *self.joining}:
            cluster.dropped[host] = cluster.numbers.pop(host)


def _is_ip_address(host: str) -> bool:
    """Return whether ``host`` is an IPv4 or IPv6 address rather than a name."""
    return isIPAddress(host) or (isIPv6Address(host) and "%" not in host)
