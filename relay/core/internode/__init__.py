"""The core's side of traffic between nodes: ``inbound`` handles it, and ``outbound`` has helpers for sending it."""
