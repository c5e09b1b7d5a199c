# A node that accepts clients from other machines. docs/reference/configuration.md lists all settings and defaults.
# "relay config show FILE" prints the effective configuration, and "relay config check FILE" validates it.
#
#   relay run --config=docs/examples/relay.yaml

data: ./relay-data                  # the node's identity and stored messages

listeners:
  # For browsers: the demo page, HTTP and WebSocket on one port. A proxy on this machine terminates TLS and passes the
  # client's address in X-Forwarded-For; see docs/deployment/load-balancers.md.
  - name: web
    address: tcp:8080:interface=127.0.0.1
    protocols: [http, websocket]
    proxies: {trusted: [127.0.0.1]}
    websocket:
      path: /ws
      origins: ["https://*.example.org"]   # other sites whose pages may connect

  # For programs, over TCP. Add the next line to enable TLS; renewed certificates are reloaded automatically.
  #   tls: {certificate: /etc/relay/chain.pem, key: /etc/relay/key.pem}
  - name: stream
    address: tcp:8000
    protocols: [relay]
    allow: [127.0.0.0/8, 10.0.0.0/8]       # the networks that may connect; by default, all
    slow: {policy: drop_oldest}            # slow clients of this listener lose their oldest messages

  # For programs on the same machine.
  - name: local
    address: unix:./relay-data/relay.sock

auth:
  order: [static, jwt]              # tried in order; without "anonymous", every client needs credentials
  anonymous: {enabled: false}
  static:
    # The hash of "correct horse". Create your own with "relay config password".
    - name: ann
      password_scrypt: "scrypt$16384$8$1$cmVsYXkgZXhhbXBsZSBzYQ==$v/0zG/WVsHXmsVFzl+AfpuwPFf5+WRgy5YhfIyrUOxw="
      subscriptions: [news]         # ann's sessions are subscribed to this channel automatically
      permissions:                  # anything not listed is denied
        publish: [room.*, "users.{user}.**"]
        subscribe: [room.*, news]
        push: ["*"]
        call: [math.**]
        presence: [room.*]
  jwt:
    - name: shop
      algorithms: [HS256]
      secret: {env: RELAY_EXAMPLE_TOKEN_KEY}   # or {file: /run/secrets/token-key}; at least 32 bytes
      audience: relay
      permissions: {publish: [orders.**], subscribe: [orders.**], call: ["**"]}

limits:
  frame_bytes_max: 262144
  frames_per_s_max: 200             # per session; a faster one is slowed down, then disconnected
  connections_per_address_max: 100

timing:
  heartbeat_s: 20
  resume_window_s: 60               # how long a disconnected client can resume its session

channels:                           # the first matching rule applies
  - {pattern: room.*, timestamp: true}
  - {pattern: ticker.**, slow: latest, presence: false}

log:
  format: json
  levels: {relay.core.auth: debug}
