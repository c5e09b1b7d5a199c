"""Services that connect the node to brokers, Redis, registries, webhooks and OpenTelemetry."""
