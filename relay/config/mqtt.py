"""Settings for MQTT: a listener's ``mqtt`` section."""

from typing import Annotated, Final, Literal

from msgspec import Meta

from relay.config._markers import ADVANCED
from relay.config.types import Count, Name, Positive, Seconds, Section

U16: Final = 65_535


class Mqtt(Section, frozen=True, kw_only=True):
    """Options for MQTT clients. See docs/integrations/mqtt.md."""

    session_s_max: Annotated[
        Seconds,
        Meta(
            description="longest session expiry; also the expiry of MQTT 3.1.1 sessions with `clean_session` off. 0: "
            "sessions end with their connection"
        ),
    ] = 604_800.0
    keep_alive_s_max: Annotated[
        Annotated[float, Meta(ge=0, le=U16)],
        Meta(
            description="longest keep alive; MQTT 5 clients that want a longer one, or none, are told to use this. "
            "0: no limit"
        ),
    ] = 0.0
    receive_max: Annotated[
        Annotated[int, Meta(gt=0, le=U16)],
        Meta(
            description="Receive Maximum sent to MQTT 5 clients: unacknowledged QoS 1 and 2 messages that they may send"
        ),
        ADVANCED,
    ] = 1000
    in_flight_max: Annotated[
        Annotated[int, Meta(gt=0, le=U16)],
        Meta(description="unacknowledged QoS 1 and 2 messages sent to one client; a client may ask for fewer"),
    ] = 100
    in_flight_bytes_max: Annotated[
        Positive, Meta(description="total size of these messages at which relay waits for an acknowledgement")
    ] = 4_194_304
    waiting_max: Annotated[
        Positive,
        Meta(
            description="QoS 1 and 2 messages queued beyond `in_flight_max`; with more, the connection is closed but "
            "the session remains"
        ),
    ] = 10_000
    waiting_bytes_max: Annotated[Positive, Meta(description="total payload size of these queued messages")] = 16_777_216
    payload_bytes_max: Annotated[
        Positive | Literal["auto"] | None,
        Meta(
            description="set this to drop larger payloads on purpose: the connection stays open, and MQTT 3 "
            "acknowledges the message although it is lost. `auto`: drop what does not fit in `limits.frame_bytes_max`. "
            "Not set: such a message closes the connection"
        ),
    ] = None
    topic_aliases_max: Annotated[
        Annotated[int, Meta(ge=0, le=U16)], Meta(description="topic aliases that a client may use; 0: none")
    ] = 100
    levels_max: Annotated[Positive, Meta(description="levels of a topic or filter"), ADVANCED] = 64
    packet_items_max: Annotated[
        Count,
        Meta(description="filters and user properties in one packet; more close the connection. 0: no limit"),
    ] = 1000
    procedures: Annotated[
        tuple[Name, ...],
        Meta(
            description="procedure names and patterns (in relay's syntax); an MQTT 5 publish to one with a response "
            "topic is a call, and the result goes to that topic"
        ),
    ] = ()
    device_procedures: Annotated[
        tuple[Name, ...],
        Meta(
            description="like `procedures`, and an MQTT 5 client with the permission `register` provides one by "
            "subscribing to exactly its topic"
        ),
    ] = ()
    guess_payload: Annotated[
        bool,
        Meta(
            description="report a payload to relay's clients as JSON if it is an object or array, or as text if it is "
            "UTF-8; off: report bytes unless the MQTT client declares a type"
        ),
    ] = True
