"""The start-up banner, which shows the node's URLs and example commands."""

from __future__ import annotations

import os
import shlex
import shutil
import sys
from typing import Final

from relay.admin.site import CONSOLE_PAGES, DEMO, pages_of
from relay.config import Config, Listener
from relay.core.auth.chain import allows_anonymous
from relay.dialects.registry import ADMIN, RELAY, TRANSPORTS, WAMP, on_streams, on_websocket
from relay.node.bridges.client_addresses import url_for, websocket_url_for
from relay.node.endpoints import parse_endpoint
from relay.util.platforms import IS_POSIX

ADDRESSES_MAX: Final = 12
DEFAULT_URL: Final = "tcp://127.0.0.1:8000"
"""The default server address of the ``relay`` command."""
ANYWHERE: Final = ("", "localhost", "0.0.0.0")


def banner(config: Config, ticket: str = "", path: str = "") -> str:
    """Return the banner's text. ``ticket`` is appended to the console URL, and ``path`` is the configuration file."""
    lines = _listener_lines(config, ticket, path)
    hidden_count = len(lines) - ADDRESSES_MAX
    if hidden_count > 0:
        lines[ADDRESSES_MAX:] = [f"               and {hidden_count} more lines; the log lists every listener"]

    lines.append(f"  reachable    {_reachability(config)}")
    lines.append(f"  config       {path or 'none; relay new DIRECTORY starts a project'}")
    lines.append(f"  data         {os.path.abspath(config.data)}")
    return "\n".join(["relay runs", *lines, *_example_commands(config, path)])


def _listener_lines(config: Config, ticket: str, path: str) -> list[str]:
    """Return the banner's lines with the URLs of the listeners."""
    lines = []
    other_urls: dict[str, str] = {}
    browser_urls: dict[str, str] = {}
    for listener in config.listeners:
        address = local_address(listener)
        secure = listener.tls is not None
        kind = parse_endpoint(listener.address).kind
        http_url = f"{'https' if secure else 'http'}://{address}"
        serves_pages = "http" in listener.protocols or ADMIN in listener.protocols
        pages = pages_of(listener) if serves_pages else ()

        if _has_own_page(listener):
            lines.append(f"  your page    {http_url}/")
        elif DEMO in pages:
            lines.append(f"  demo app     {http_url}/")
        if CONSOLE_PAGES in pages:
            lines.append(f"  console      {http_url}/console{ticket}")
            if not ticket:
                lines.append(f"               {_sign_in_hint(config, path)}")
        if "websocket" in listener.protocols:
            lines.append(f"  WebSocket    {'wss' if secure else 'ws'}://{address}{listener.websocket.path}")
        if RELAY in listener.protocols and not _needs_websocket(listener):
            lines.append(f"  clients      {_scheme(listener, kind)}{address}")
        for name in listener.protocols:
            if name in (*TRANSPORTS, ADMIN, RELAY):
                continue
            if "websocket" in listener.protocols and _is_for_browsers(name):
                browser_urls.setdefault(name, websocket_url_for(listener, name, address))
            url = url_for(listener, name, address) if _needs_websocket(listener) else _scheme(listener, kind) + address
            other_urls.setdefault(name, url)

    if other_urls:
        entries = [f"{name} {url}" for name, url in (other_urls | browser_urls).items()]
        lines.append(f"  protocols    {', '.join(entries)}")
    return lines


def _is_for_browsers(protocol: str) -> bool:
    """Return whether a protocol's clients usually, or always, need a WebSocket URL."""
    has_websocket = any(spec.protocol == protocol for spec in on_websocket([protocol]))
    return protocol == WAMP or (has_websocket and not on_streams([protocol]))


def _needs_websocket(listener: Listener) -> bool:
    return listener.websocket.required and "websocket" in listener.protocols


def local_address(listener: Listener) -> str:
    """Return the ``host:port`` or socket path at which local clients reach a listener."""
    address = parse_endpoint(listener.address)
    port = address.options.get("port")
    if port is None:
        return address.options.get("address", "")
    host = address.interface
    if address.kind == "tcp6" or ":" in host:
        return f"[{'::1' if host in ('', '::') else host}]:{port}"
    return f"{'127.0.0.1' if host in ANYWHERE else host}:{port}"


def _has_own_page(listener: Listener) -> bool:
    """Return whether the listener serves an ``index.html`` of the application's at ``/``."""
    files = listener.http.files
    return "http" in listener.protocols and bool(files) and os.path.isfile(os.path.join(files, "index.html"))


def _sign_in_hint(config: Config, path: str) -> str:
    """Explain how to open the console without a sign-in link.

    Such a link is printed only if the output is a terminal.
    """
    names = [key.name for key in config.api.keys if key.role != "publish"]
    if names:
        return f"sign in with the API key of {' or '.join(names[:3])}"
    command = _relay_command()
    if not path:
        return f"needs an API key: {command} init writes a file with one; start again with that file"

    add_key = f'{command} key api operator --role admin --realm="*" --add-to {shlex.quote(os.path.abspath(path))}'
    if not IS_POSIX:
        return f"needs an API key: {add_key}  # and then start the node again"
    return f"needs an API key: {add_key} && kill -HUP {os.getpid()}"


def _reachability(config: Config) -> str:
    """Describe which listeners other hosts can reach.

    The printed URLs do not show this, and it is easy to overlook when relay runs in a container.
    """
    public = [listener.label for listener in config.listeners if not parse_endpoint(listener.address).is_local]
    if public:
        return f"from other hosts too: {', '.join(public)}"
    return "from this machine only; in a container, remove :interface=127.0.0.1 from the listeners' addresses"


def _scheme(listener: Listener, kind: str) -> str:
    if listener.transport != "stream":
        return f"{listener.transport}://"
    if kind.startswith("unix"):
        return f"{kind}:"
    return "tcp://" if listener.tls is None else "tls://"


def _example_commands(config: Config, path: str) -> list[str]:
    """Return example commands to run in another terminal."""
    command = _relay_command()
    stream_urls = []
    websocket_urls = []
    for listener in config.listeners:
        is_direct = RELAY in listener.protocols and not _needs_websocket(listener)
        if is_direct and listener.transport == "stream" and listener.secure is None:
            stream_urls.append(_scheme(listener, parse_endpoint(listener.address).kind) + local_address(listener))
        if "websocket" in listener.protocols and listener.websocket.native:
            scheme = "wss" if listener.tls else "ws"
            websocket_urls.append(f"{scheme}://{local_address(listener)}{listener.websocket.path}")
    urls = stream_urls + websocket_urls
    if not urls:
        return []

    # On Windows, the lines are for PowerShell.
    assignment = "export {}={}" if IS_POSIX else '$env:{}="{}"'
    lines = [] if DEFAULT_URL in urls else [assignment.format("RELAY_URL", urls[0])]
    if not allows_anonymous(config.auth) and any(jwt.secret is not None for jwt in config.auth.jwt):
        token = f"$({command} token create ann --config {shlex.quote(path or 'relay.yaml')})"
        lines.append(assignment.format("RELAY_TOKEN", token))
    in_background = "&" if IS_POSIX else "  # in another terminal"
    lines += [f"{command} subscribe lobby {in_background}", f"{command} publish lobby hello"]
    return [f"  {'' if number else 'try':<12} {line}" for number, line in enumerate(lines)]


def _relay_command() -> str:
    """Return how to call the ``relay`` command of this installation from a shell."""
    if os.path.basename(sys.argv[0]) == "__main__.py":
        return f"{_quote_program(sys.executable)} -m relay"
    script = os.path.join(os.path.dirname(sys.argv[0]), "relay")
    on_path = shutil.which("relay")
    if on_path is not None and (not os.path.exists(script) or os.path.samefile(on_path, script)):
        return "relay"
    return _quote_program(script)


def _quote_program(path: str) -> str:
    """Quote the path of a program for a shell. PowerShell runs a quoted path only after its call operator."""
    return shlex.quote(path) if IS_POSIX else f"& {shlex.quote(path)}"
