// The top-level domain "invalid" is reserved (RFC 2606), so this path can never resolve to someone else's code.
// README.md shows how to use the module with a replace directive.
module relay.invalid/relay

go 1.27

require github.com/coder/websocket v1.8.17
