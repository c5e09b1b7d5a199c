# A node that tells clients what their network is like: relay run --config=docs/examples/nat.yaml
# Anybody may connect and ask that, and nothing else. See ../nat.md.

listeners:
  - {name: clients, address: "tcp:8000"}
  - {name: stun, address: "udp:0.0.0.0:3478", transport: stun}
  - {name: stun-2, address: "udp:0.0.0.0:3479", transport: stun}

auth:
  allow_anonymous: true
  anonymous: {permissions: {}}
