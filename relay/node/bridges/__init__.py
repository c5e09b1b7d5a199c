"""Services that connect the node to brokers, registries, webhooks and OpenTelemetry.

brokers, outbox_rows           connect sources and sinks to the core, and execute an outbox's rows
bus                            carries messages between nodes through a broker
broker_metrics, _route_states  describe those for Prometheus and the admin API
registry, client_addresses     enter the node in a service registry
remote_config                  loads the configuration from a registry's key
webhooks, webhook_handover     send events, and pass undelivered ones, and the sinks', to another node at a stop
log_export, tracing            export the log and traces
"""
