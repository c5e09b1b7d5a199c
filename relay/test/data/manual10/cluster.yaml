# A relay node: relay run --config=cluster.yaml
# Validate this file with "relay config check cluster.yaml". See all settings with "relay config show cluster.yaml".

data: ./relay-data/n1                 # the data directory

listeners:                          # local only; for remote clients use tcp:8000 with tls
  - name: web                       # the demo app, HTTP and WebSocket
    address: tcp:8080:interface=127.0.0.1
    protocols: [http, websocket, wamp, mqtt, centrifuge]    # wamp is for Autobahn
    wamp: {uris: verbatim}          # WAMP's URIs are the names in permissions, such as user.ann@example%2Ecom.orders
    # Pages from other origins, such as your front end's development server, must be listed:
    # websocket: {origins: ["http://localhost:5173"]}
  - name: stream                    # TCP clients
    address: tcp:8000:interface=127.0.0.1
    protocols: [relay, wamp, mqtt]  # with logins, MQTT clients send a token as the password
    wamp: {uris: verbatim}

auth:                               # every client needs a token: relay token create ann
  order: [key, static, jwt, http, procedure]    # every way to log in except anonymous
  jwt:
    - name: own
      algorithms: [HS256]
      secret: eselC-r3kIQJS-ATYlQXojprlluVExLtr-qd_v8InoY
      permissions:                  # for tokens that specify none
        publish: [lobby, "room.**", "user.{user}.**"]
        subscribe: [lobby, "room.**", "user.{user}.**"]
        presence: [lobby, "room.**"]
        push: ["**"]
        enqueue: []                 # queues that users may add jobs to; the HTTP API's keys may use all
        call: ["**"]
        register: ["hello.{user}"]

api:
  keys:                             # hashes of HTTP API keys; create another with: relay key api NAME
    # Both keys act only in the realm "default". To log out other tenants' users, add realm: NAME, or realm: "" for all.
    - name: backend                 # may only publish, push, enqueue, call and log users out
      role: publish
      hash: sha256$89001ad13260e8977c03cfdaad0a65f0e2ead94a9807d7976acd1bf3c215c466
      may_log_out: true
    - name: operator                # may do everything in its realm, also in the console
      role: admin
      hash: sha256$85ec79562432ddb145130aebe2b9277da8f5a6841aabd17b1d05e6e35bbeaa89
      session_listeners: [stream]   # where the relay command may use it as --token

channels:                           # in a cluster, a history without {kind: durable} can be lost with one node
  - {pattern: lobby, history: {kind: durable}}    # keep recent messages for later subscribers

# All nodes use this file. It describes node 1, and the commands of the others override what differs:
#   relay run --config=cluster.yaml
#   RELAY_CLUSTER__NODE=2 RELAY_CLUSTER__LISTEN=tcp:7401:interface=127.0.0.1 RELAY_DATA=./relay-data/n2 relay run --config=cluster.yaml --port=web=8081 --port=stream=8001
#   RELAY_CLUSTER__NODE=3 RELAY_CLUSTER__LISTEN=tcp:7402:interface=127.0.0.1 RELAY_DATA=./relay-data/n3 relay run --config=cluster.yaml --port=web=8082 --port=stream=8002
cluster:
  name: "relay"
  node: 1
  listen: "tcp:7400:interface=127.0.0.1"
  api: auto                         # with credentials, "relay raft" needs an admin key as --token
  peers:                            # the same on all nodes
    - {node: 1, address: "tcp:127.0.0.1:7400"}
    - {node: 2, address: "tcp:127.0.0.1:7401"}
    - {node: 3, address: "tcp:127.0.0.1:7402"}
  secret: P6MuH1fCzSUHFxzxDF-ABHT0Jvh6gKh4Drx5MCjN5RU
