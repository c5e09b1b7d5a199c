"""The core's side of traffic to and from other nodes."""
