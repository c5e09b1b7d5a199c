"""Combines the options of one run with those that the site remembers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from relay.cli.production.site import Site
from relay.cli.production.spellings import is_loopback, normalize_origin, parse_address, respell_host, split_values
from relay.config._redis_url import parse_redis_url
from relay.errors import ConfigError


def apply_options(remembered: Site, options: Mapping[str, Any]) -> Site:
    """Return a checked site, in which each option that was given replaces the ``remembered`` one."""
    given = {
        "name": respell_host(options["name"] or "", "--name", [remembered.name]),
        "hosts": _hosts(remembered, options["hosts"], "--host"),
        "joining": _hosts(remembered, options["joining"], "--join"),
        "proxies": _hosts(remembered, options["proxies"], "--proxy"),
        "origins": tuple(map(normalize_origin, split_values(options["origins"]))),
        "certificates": options["certificates"],
        "ssh_user": options["ssh_user"],
    }
    site = replace(remembered, **{name: value for name, value in given.items() if value})
    if given["hosts"]:
        site.joining = given["joining"]
        site.forget_replacements()
    if options["redis_url"] is not None:
        try:
            parse_redis_url(options["redis_url"])
        except ValueError as error:
            raise ConfigError(f"--redis: {error}") from None
        site.uses_redis = True

    if options["replaced"]:
        if given["hosts"] or given["joining"]:
            raise ConfigError("--replace keeps the other hosts, so give it without --host and --join")
        site.replace_host(*(respell_host(host, "--replace", remembered.known_hosts) for host in options["replaced"]))
    _check_new_hosts(site, remembered)
    _add_ssh_names(site, options["ssh_names"])
    site.check()
    return site


def _hosts(remembered: Site, values: tuple[str, ...], option: str) -> tuple[str, ...]:
    hosts: list[str] = []
    for text in split_values(values):
        known = [*remembered.known_hosts, *hosts]
        host = respell_host(text, option, known)
        # A new name stays as it is typed, because it is also the ``node_name``.
        is_new_name = host not in known and parse_address(host) is None and text.isascii()
        hosts.append(text if is_new_name else host)
    return tuple(hosts)


def _check_new_hosts(site: Site, remembered: Site) -> None:
    """Refuse an address at which a cluster could not reach a node. The site's earlier hosts are left alone."""
    hosts = site.hosts + site.joining
    if len(hosts) < 2 or site.uses_redis:
        return
    new_hosts = [host for host in hosts if host not in remembered.known_hosts]
    for host in new_hosts:
        address = parse_address(host)
        if address is not None and address.is_unspecified:
            raise ConfigError(f"--host {host}: this means every interface; give the host's own address")
    local_hosts = list(filter(is_loopback, hosts))
    if new_hosts and 0 < len(local_hosts) < len(hosts):
        raise ConfigError(f"--host {local_hosts[0]}: the other hosts cannot reach this address; give its private one")


def _add_ssh_names(site: Site, entries: tuple[str, ...]) -> None:
    machines = (*site.known_hosts, site.name)
    ssh_names = {host: name for host, name in site.ssh_names.items() if host in machines}
    for entry in entries:
        text, _, name = entry.partition("=")
        host = respell_host(text, "--ssh-name", machines)
        if host not in machines or not name.strip():
            raise ConfigError(f"--ssh-name {entry}: give one of the site's hosts and its name, as in 10.0.0.1=web1")
        ssh_names[host] = name.strip()
    site.ssh_names = ssh_names
