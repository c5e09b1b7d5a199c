"""Installs the Twisted reactor that the configuration names."""

from __future__ import annotations

from twisted.python import usage

from relay.util import platforms


def track_application_threads() -> None:
    """Count the threads of ``asyncio.to_thread`` as the application's work. This is not for an embedded node."""
    from twisted.internet import reactor

    from relay.hosting.threads import track_default_executor

    track_default_executor(reactor)


def choose_reactor(name: str) -> None:
    """Install the reactor called ``name``.

    ``auto`` selects relay's own reactor if uvloop is installed, and Twisted's default otherwise. Windows has only one
    reactor that keeps within the limit of ``select``.

    Raises:
        usage.UsageError: The reactor is unknown or cannot be imported.
    """
    from twisted.application.reactors import NoSuchReactor, installReactor

    if not platforms.IS_POSIX:
        from relay.node.process import windows_reactor

        windows_reactor.install(platforms.SELECT_SOCKETS_MAX)
        return

    if name == "auto":
        try:
            import uvloop  # noqa: F401 - only checks that it is installed
        except ImportError:
            return
        name = "uv"
    try:
        installReactor(name)
    except (NoSuchReactor, ImportError) as error:
        raise usage.UsageError(f"reactor {name!r} is not available: {error}") from None
