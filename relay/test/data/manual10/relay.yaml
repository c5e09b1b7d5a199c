# A relay node: relay run --config=relay.yaml
# Validate this file with "relay config check relay.yaml". See all settings with "relay config show relay.yaml".

data: ./relay-data                 # the data directory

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
      secret: HXUwpCraTMyv18Gzah2BC-hEcrn8GH3G0UhBRKta2RQ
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
      hash: sha256$7fbed38f02c71adfc54625b4ad34179988d1f7ee4bcbc3e3247df579c9520e69
      may_log_out: true
    - name: operator                # may do everything in its realm, also in the console
      role: admin
      hash: sha256$953829201b76a28234c82d197fee6b555ef7d153be7f79add3a17ed7c8a6d92f
      session_listeners: [stream]   # where the relay command may use it as --token

channels:
  - {pattern: lobby, history: {}}   # keep recent messages for later subscribers
