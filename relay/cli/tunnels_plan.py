"""Works out from the flags and the file what ``relay expose`` has to run, before it connects."""

from __future__ import annotations

import os
from collections import Counter
from typing import Any

import msgspec

from relay.cli.client_run import Options
from relay.cli.terminal import echo
from relay.client.tunnels.options import Exposure, TunnelsFile, describe_validation_error, target_of
from relay.errors import ConfigError


def read_plan(options: Options) -> TunnelsFile:
    """Return the entries of the file and of the flags together. Raises ``ConfigError``."""
    plan = _read_file(options["file"]) if options["file"] else TunnelsFile()
    exposures = (_exposure_of(options),) if options["kind"] else ()
    plan = msgspec.structs.replace(plan, expose=(*plan.expose, *exposures), allow=(*plan.allow, *options["targets"]))

    for exposure in plan.expose:
        exposure.wanted()  # This raises ConfigError for invalid options.
    if options["forever"]:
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


def _exposure_of(options: Options) -> Exposure:
    # The option that is called password is the login's, which visitors must never be asked for.
    flags = options | {"password": options["http_password"]}
    settings = {name: flags[name] for name in Exposure.__struct_fields__ if flags.get(name)}
    try:
        return msgspec.convert(settings, Exposure)
    except msgspec.ValidationError as error:
        raise describe_validation_error(error, settings) from None


def _read_file(path: str) -> TunnelsFile:
    from relay.config.loader.file_notes import yaml_file_notes
    from relay.config.loader.parsers import read_file

    for note in yaml_file_notes(path):
        echo(f"relay: {path}: {note}", err=True)
    tree, _ = read_file(path, settings=TunnelsFile)
    try:
        _resolve_passwords(tree.get("expose"))
        return msgspec.convert(tree, TunnelsFile)
    except (ConfigError, msgspec.ValidationError) as error:
        raise ConfigError(f"{path}: {error}") from None


def _resolve_passwords(entries: Any) -> None:
    """Replace each reference to a variable or a file with the password, in entries that are not validated yet."""
    from relay.config.loader.load import resolve_secret
    from relay.config.types import Secret

    if not isinstance(entries, list):
        return
    for index, entry in enumerate(entries):
        if not isinstance(entry, dict) or "password" not in entry:
            continue
        try:
            secret = msgspec.convert(entry["password"], Secret)
        except msgspec.ValidationError:
            secret = ""
        if not secret:
            raise ConfigError(f"expose[{index}].password: expected text in quotes, {{env: NAME}} or {{file: PATH}}")
        entry["password"] = resolve_secret(secret, ("expose", index, "password"), os.environ)


def _reject_what_retries_cannot_fix(plan: TunnelsFile) -> None:
    if plan == TunnelsFile():
        raise ConfigError("there is nothing to run; add expose, forward, receive or allow to the file")
    addresses = [exposure.target for exposure in plan.expose]
    addresses += [forward.listen for forward in plan.forward]
    for address in (*addresses, *plan.allow):
        _check_address(address)

    entries = [describe_exposure(exposure) for exposure in plan.expose]
    entries += [f"forward {target_of(forward.listen)}" for forward in plan.forward]
    for entry, count in Counter(entries).items():
        if count > 1:
            raise ConfigError(f"{entry} is listed more than once; give each entry its own name or address")


def _check_address(address: str | int) -> None:
    """Refuse a host for which a lookup raises ``UnicodeError``, which would end the other entries too."""
    host, port = target_of(address)
    if not port:
        return  # This is the path of a Unix socket.
    try:
        host.encode("idna")
    except UnicodeError:
        raise ConfigError(f"{host} is not a valid host name; each part between dots needs 1 to 63 characters") from None
