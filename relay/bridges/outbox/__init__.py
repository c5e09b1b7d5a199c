"""A durable outbox for messages to external systems, such as webhooks and brokers."""
