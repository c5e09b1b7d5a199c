"""Settings for gRPC: a listener's ``grpc`` section."""

from importlib.util import find_spec
from typing import Annotated, Final

from msgspec import Meta

from relay.config._markers import ADVANCED
from relay.config.types import Positive, PositiveSeconds, Section


def _installed() -> bool:
    try:
        return find_spec("h2") is not None and find_spec("google.protobuf") is not None
    except ModuleNotFoundError:
        return False  # the parent package ``google`` is missing


INSTALLED: Final = _installed()
"""Whether the ``grpc`` extra is installed. If so, the default listeners serve gRPC."""


class Grpc(Section, frozen=True, kw_only=True):
    """Options for gRPC clients. See docs/integrations/grpc.md."""

    api: Annotated[
        bool,
        Meta(description="serve the admin API, with access controlled by the `api` section; off: serve only sessions"),
    ] = True
    calls_max: Annotated[
        Annotated[int, Meta(gt=0, le=10_000)], Meta(description="concurrent calls and sessions on one connection")
    ] = 100
    headers_bytes_max: Annotated[Positive, Meta(description="largest metadata of a call"), ADVANCED] = 16_384
    idle_frames_max: Annotated[
        Positive,
        Meta(
            description="consecutive frames that do no work (pings, settings, cancelled calls) after which the "
            "connection is closed"
        ),
        ADVANCED,
    ] = 1000
    idle_timeout_s: Annotated[
        PositiveSeconds, Meta(description="a connection without calls is closed after this long; clients open another")
    ] = 300.0
