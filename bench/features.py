"""Lists the rows of ``bulk.py`` for presence, receipts, tunnels, MQTT's groups and devices, and tenants."""

from __future__ import annotations

from typing import Final

import features_mqtt
import features_sessions
import features_tenants
import features_tunnels

ROWS: Final = features_sessions.ROWS | features_tunnels.ROWS | features_mqtt.ROWS | features_tenants.ROWS
