"""The messages that a Majula node exchanges with a signaling server. The server's side is in ``signaling``."""

from __future__ import annotations

from ipaddress import ip_address
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from relay.compat.majula.protocol.frames import DECODE_ERRORS
from relay.compat.majula.protocol.signaling import REQUEST, RESPONSE, Text, to_datetime
from relay.config.addresses import host_and_port
from relay.errors import RemoteProtocolError


class SignalingData(msgspec.Struct):
    """The ``data`` of any message from the server, or its response to an address request."""

    invoke_id: Text | int = ""
    from_node_id: Text = ""
    public_addr: Text = ""
    success: bool = False
    error: Annotated[str, Meta(max_length=1024)] = ""
    error_msg: Annotated[str, Meta(max_length=1024)] = ""


class _Envelope(msgspec.Struct):
    type: str
    data: SignalingData | None = None


def read(payload: bytes) -> tuple[str, SignalingData]:
    """Return the type and data of a message from the server. Raises ``RemoteProtocolError``."""
    try:
        envelope = msgspec.json.decode(payload, type=_Envelope)
    except DECODE_ERRORS as error:
        raise RemoteProtocolError(f"invalid signaling message: {error}") from None
    return envelope.type, envelope.data or SignalingData()


def encode_register(node: str, unix_s: float) -> bytes:
    """Encode the first message on a connection."""
    return _write("register", node, {"node_id": node, "name": node}, unix_s)


def encode_heartbeat(node: str, unix_s: float) -> bytes:
    """Encode a heartbeat, which the server answers."""
    return _write("heartbeat", node, {"timestamp": int(unix_s)}, unix_s)


def encode_request(node: str, target: str, invoke_id: str, unix_s: float) -> bytes:
    """Encode a request for the address at which ``target`` accepts a link."""
    return _write(REQUEST, node, {"to_node_id": target, "invoke_id": invoke_id}, unix_s)


def encode_response(node: str, request: SignalingData, address: str, error: str, unix_s: float) -> bytes:
    """Encode the response to another node's request.

    ``from`` names the requester, because Majula's server delivers a response to the node in that field.
    """
    data = {
        "invoke_id": request.invoke_id,
        "from_node_id": request.from_node_id,
        "to_node_id": node,
        "public_addr": address,
        "success": not error,
        "error_msg": error,
    }
    return _write(RESPONSE, request.from_node_id, data, unix_s)


def address_request(node: str, port: int) -> bytes:
    """Encode the datagram that asks the server for the public address of the local ``port``."""
    return msgspec.json.encode({"node_id": node, "port": port})


def parse_public_address(datagram: bytes) -> str:
    """Return the public address in the server's datagram, or "" if it has none."""
    try:
        data = msgspec.json.decode(datagram, type=SignalingData)
    except DECODE_ERRORS:
        return ""
    if data.success and is_address(data.public_addr):
        return data.public_addr
    return ""


def is_address(text: str) -> bool:
    """Return whether ``text`` is an IP address and a port."""
    try:
        ip_address(host_and_port(text)[0])
    except ValueError:
        return False
    return text == text.strip() and "%" not in text


def _write(type_: str, sender: str, data: dict[str, Any], unix_s: float) -> bytes:
    return msgspec.json.encode(
        {"type": type_, "from": sender, "to": "", "data": data, "timestamp": to_datetime(unix_s)}
    )
