# A node that lets clients detect their NAT type: relay run --config=docs/examples/nat.yaml
# Anyone may connect, but has no other permissions. See docs/guides/peer-to-peer.md.

listeners:
  - {name: clients, address: "tcp:8000"}
  - {name: stun, address: "udp:0.0.0.0:3478", transport: stun}
  - {name: stun-2, address: "udp:0.0.0.0:3479", transport: stun}

auth:
  allow_anonymous: true
  anonymous: {permissions: {}}
