"""Services that connect the node to brokers, registries, webhooks and OpenTelemetry."""
