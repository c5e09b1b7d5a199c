"""Works out from the flags and the file what ``relay expose`` has to run, before it connects."""

from __future__ import annotations

import ipaddress
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

import msgspec

from relay.cli.client_run import Options
from relay.client.tunnels.options import Exposure, TunnelsFile, describe_validation_error, target_of
from relay.errors import ConfigError


def read_plan(options: Options) -> TunnelsFile:
    """Return the entries of the file and of the flags together. Raises ``ConfigError``."""
    is_strict = options["forever"]
    plan = _read_file(options["file"], is_strict) if options["file"] else TunnelsFile()
    exposures = (_exposure_of(options, is_strict),) if options["kind"] else ()
    for target in options["targets"]:
        _check_address(target, is_strict)
    plan = msgspec.structs.replace(plan, expose=(*plan.expose, *exposures), allow=(*plan.allow, *options["targets"]))

    if is_strict:
        _reject_what_retries_cannot_fix(plan)
    elif plan.receive is not None:
        raise ConfigError(f"{options['file']}: receive needs the option --forever")
    return plan


def describe_exposure(exposure: Exposure) -> str:
    """Return what messages call an entry of ``expose``."""
    target = target_of(exposure.target)
    if exposure.to:
        return f"service {exposure.name or target.port}"
    if exposure.name:
        return f"tunnel {exposure.name}"
    address = exposure.port or exposure.host + exposure.path
    return f"{exposure.kind} tunnel at {address}" if address else f"{exposure.kind} tunnel to {target}"


def _exposure_of(options: Options, is_strict: bool) -> Exposure:
    # The option that is called password is the login's, which visitors must never be asked for.
    flags = options | {"password": options["http_password"]}
    settings = {name: flags[name] for name in Exposure.__struct_fields__ if flags.get(name)}
    try:
        exposure = msgspec.convert(settings, Exposure)
    except msgspec.ValidationError as error:
        raise describe_validation_error(error, settings) from None
    _check_exposure(exposure, is_strict)
    return exposure


def _check_exposure(exposure: Exposure, is_strict: bool) -> None:
    exposure.wanted()  # This raises ConfigError for invalid options.
    _check_address(exposure.target, is_strict)
    if is_strict:
        _reject_what_every_node_refuses(exposure)


@contextmanager
def _errors_at(location: str) -> Iterator[None]:
    """Put ``location`` in front of the block's ``ConfigError``."""
    try:
        yield
    except ConfigError as error:
        raise ConfigError(f"{location}: {error}") from None


def _read_file(file: str, is_strict: bool) -> TunnelsFile:
    # Imported lazily: only a file needs the configuration's loader, which is slow to load.
    from relay.cli.tunnels_file import read_tunnels_file

    plan, locations = read_tunnels_file(file)

    for index, exposure in enumerate(plan.expose):
        with _errors_at(locations.entry_at("expose", index)):
            _check_exposure(exposure, is_strict)
    for index, forward in enumerate(plan.forward):
        with _errors_at(locations.entry_at("forward", index, "listen")):
            _check_address(forward.listen, is_strict)
    for index, target in enumerate(plan.allow):
        with _errors_at(locations.entry_at("allow", index)):
            _check_address(target, is_strict)
    return plan


def _reject_what_retries_cannot_fix(plan: TunnelsFile) -> None:
    if plan == TunnelsFile():
        raise ConfigError("there is nothing to run; add expose, forward, receive or allow to the file")

    entries = [describe_exposure(exposure) for exposure in plan.expose]
    entries += [f"forward {target_of(forward.listen)}" for forward in plan.forward]
    for entry, count in Counter(entries).items():
        if count > 1:
            raise ConfigError(f"{entry} is listed more than once; give each entry its own name or address")


def _reject_what_every_node_refuses(exposure: Exposure) -> None:
    if exposure.kind == "http" and exposure.port:
        raise ConfigError("an http tunnel gets a host name instead of a port; remove `port`, or use the kind tcp")
    if exposure.kind != "http" and (exposure.host or exposure.path):
        raise ConfigError("only http tunnels have a `host` or a `path`; the service's address belongs in `target`")
    for network in (*exposure.allow, *exposure.deny):
        try:
            ipaddress.ip_network(network, strict=False)
        except ValueError:
            raise ConfigError(f"expected a network such as 10.0.0.0/8, got {network!r}") from None


def _check_address(address: str | int, is_strict: bool) -> None:
    """Refuse an invalid address.

    If ``is_strict``, also refuse a host whose lookup raises ``UnicodeError``, which would end the other entries too.
    """
    host, port = target_of(address)
    if not is_strict:
        return
    if not port:
        return  # This is the path of a Unix socket.
    try:
        host.encode("idna")
    except UnicodeError:
        raise ConfigError(f"{host} is not a valid host name; each part between dots needs 1 to 63 characters") from None
