listeners:
  - name: web
    address: tcp:8080:interface=127.0.0.1
    protocols: [http, websocket, wamp]
    websocket: {origins: ["http://127.0.0.1:8081", "http://127.0.0.1:8080"]}   # the example's page, and relay's own
  - name: stream
    address: tcp:8000:interface=127.0.0.1
    protocols: [relay, wamp]
