# A node that other machines reach. Everything not said here is at its default: docs/reference/configuration.md lists all
# settings, "relay config show FILE" prints what is in effect, "relay config check FILE" what is wrong.
#
#   relay run --config=docs/examples/relay.yaml

data: ./relay-data                  # what the node keeps: its id, later messages

listeners:
  # Browsers: the page, HTTP and WebSocket on one port. Behind a proxy on this machine that speaks TLS with them, and
  # whose X-Forwarded-For says who they are: docs/deployment/load-balancers.md.
  - name: web
    address: tcp:8080:interface=127.0.0.1
    protocols: [http, websocket]
    proxies: {trusted: [127.0.0.1]}
    websocket:
      path: /ws
      origins: ["https://*.example.org"]   # pages of other sites that may connect, too

  # Programs, with the stream protocol. With these lines it would be encrypted; renewed files are noticed.
  #   tls: {certificate: /etc/relay/chain.pem, key: /etc/relay/key.pem}
  - name: stream
    address: tcp:8000
    protocols: [relay]
    allow: [127.0.0.0/8, 10.0.0.0/8]       # who may connect; left out: everybody
    slow: {policy: drop_oldest}            # receivers here that cannot keep up lose the oldest frames

  # Programs on the same machine.
  - name: local
    address: unix:./relay-data/relay.sock

auth:
  order: [static, jwt]              # asked in turn; "anonymous" is not among them, so nobody comes in without proof
  anonymous: {enabled: false}
  static:
    # "relay config password" makes the hash. This is the one of "correct horse"; choose another.
    - name: ann
      password_scrypt: "scrypt$16384$8$1$cmVsYXkgZXhhbXBsZSBzYQ==$v/0zG/WVsHXmsVFzl+AfpuwPFf5+WRgy5YhfIyrUOxw="
      subscriptions: [news]         # every session of ann is in this channel
      permissions:                  # what is left out is denied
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
  frames_per_s_max: 200             # per session; over it a session is delayed, then closed
  connections_per_address_max: 100

timing:
  heartbeat_s: 20
  resume_window_s: 60               # a client that lost its connection comes back to its session this long

channels:                           # the first rule whose pattern matches counts
  - {pattern: room.*, timestamp: true}
  - {pattern: ticker.**, slow: latest, presence: false}

log:
  format: json
  levels: {twisted: warn, relay.core.auth: debug}
