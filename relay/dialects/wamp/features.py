"""The WAMP features that relay announces in WELCOME.

``test_wamp.py`` lists the test that covers each feature.
"""

from __future__ import annotations

from typing import Final

BROKER: Final = (
    "event_history",
    "event_retention",
    "pattern_based_subscription",
    "payload_passthru_mode",
    "payload_transparency",
    "publisher_exclusion",
    "publisher_identification",
    "session_meta_api",
    "subscriber_blackwhite_listing",
    "subscription_meta_api",
    "subscription_revocation",
)
DEALER: Final = (
    "call_canceling",
    "call_timeout",
    "caller_identification",
    "pattern_based_registration",
    "payload_passthru_mode",
    "payload_transparency",
    "progressive_call_invocations",
    "progressive_call_results",
    "registration_meta_api",
    "registration_revocation",
    "session_meta_api",
    "shared_registration",
    "testament_meta_api",
)


def roles() -> dict[str, dict[str, dict[str, bool]]]:
    """Return the ``roles`` dictionary for WELCOME."""
    return {
        "broker": {"features": dict.fromkeys(BROKER, True)},
        "dealer": {"features": dict.fromkeys(DEALER, True)},
    }
