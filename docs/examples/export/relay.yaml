# In this directory: relay run, then open http://127.0.0.1:8080/

listeners:
  - name: web
    address: tcp:8080:interface=127.0.0.1
    protocols: [http, websocket, wamp]
    http: {files: ./public}
handlers:
  plugins: ["exports:Exports"]
queues:
  - {pattern: exports, deliveries_max: 3}
