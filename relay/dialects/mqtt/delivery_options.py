"""Describes an MQTT subscription, and combines the options of those that match a message."""

from __future__ import annotations

from functools import lru_cache

import msgspec

from relay.dialects.mqtt.codec import SUBSCRIPTION, encode_property_entries
from relay.dialects.mqtt.packets import SubscriptionRequest
from relay.dialects.mqtt.topics import TopicFilter


class MqttSubscription(msgspec.Struct, frozen=True):
    """A subscription. ``number`` is its subscription identifier, or 0 if it has none."""

    filter: TopicFilter
    request: SubscriptionRequest
    number: int = 0


class DeliveryOptions(msgspec.Struct, frozen=True):
    """The combined options of the subscriptions that match a message.

    Attributes:
        numbers: The subscription identifiers, encoded as properties.
        others: Whether any of the subscriptions has No Local set. If so, these options apply only to messages from
            other clients.
        own: If ``others`` is true, the options for the client's own messages, or None to drop those messages.
    """

    qos: int
    numbers: bytes
    as_published: bool
    others: bool = False
    own: DeliveryOptions | None = None


@lru_cache(10_000)
def _build_options(
    qos: int, subscription_ids: tuple[int, ...], as_published: bool, has_no_local: bool, own: DeliveryOptions | None
) -> DeliveryOptions:
    """Build delivery options, cached so that sessions share equal instances."""
    return DeliveryOptions(
        qos,
        b"".join(encode_property_entries({SUBSCRIPTION: identifier}) for identifier in subscription_ids),
        as_published,
        has_no_local,
        own,
    )


def combine_options(subscriptions: list[MqttSubscription]) -> DeliveryOptions | None:
    """Combine the options of matching subscriptions. Return None if there are none."""
    if not subscriptions:
        return None
    accepting_own = [subscription for subscription in subscriptions if not subscription.request.no_local]
    has_no_local = len(accepting_own) < len(subscriptions)
    return _build_options(
        max(subscription.request.qos for subscription in subscriptions),
        tuple(sorted({subscription.number for subscription in subscriptions if subscription.number})),
        any(subscription.request.as_published for subscription in subscriptions),
        has_no_local,
        combine_options(accepting_own) if has_no_local else None,
    )
