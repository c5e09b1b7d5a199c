listeners:
  - name: web                       # the two pages
    address: tcp:8080:interface=127.0.0.1
    protocols: [http, websocket, wamp, centrifuge]
    websocket: {origins: ["http://127.0.0.1:*"]}
  - name: stream                    # the sensor and the service
    address: tcp:8000:interface=127.0.0.1
    protocols: [relay, mqtt]
channels:
  - pattern: greenhouse
    history: {messages_max: 300}    # lets a new page show the last few minutes
