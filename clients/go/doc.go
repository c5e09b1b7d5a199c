// Package relay is a client for the relay messaging server.
//
// A [Client] publishes to channels and subscribes to them, reads their history and presence, makes and answers
// calls, sends direct messages (pushes), and produces and consumes queue messages. It connects over TCP, TLS,
// WebSocket or a Unix socket, and is safe for concurrent use.
//
// # Reconnecting
//
// When the connection breaks, the client reconnects, trying each of its URLs, and resumes its session. Nothing is
// lost or duplicated, and pending requests carry on. If the session cannot be resumed, the client starts a new one
// and restores its subscriptions, registrations and consumers. It then fetches missed events from the channels that
// have a history. Requests that were sent in the old session fail with [ErrConnectionClosed].
//
// # Values
//
// Methods that send a value encode a []byte as raw bytes, a string as text, a [Payload] as it is, nil as an empty
// body, and anything else as JSON. [Payload.Decode] reverses this.
//
// # Contexts
//
// A context governs the method that it is passed to, not the connection, subscription or consumer that the method
// creates. If it has no deadline, a request is limited by [RequestTimeout].
package relay
