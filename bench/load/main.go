// Load generates load for relay and for the servers that it is compared with, and measures the results.
//
//	load -dialect relay -address tcp://127.0.0.1:8000 -workload fanout -connections 1000 -window 20 -seconds 3
//
// The dialects are:
//
//	relay, relay-json          relay's protocol in its binary and JSON encodings
//	relay-sdk, relay-json-sdk  the same as the SDKs use it, with resumption, confirmations and deadlines
//	nats, mqtt, centrifuge     those protocols; centrifuge needs a WebSocket
//	wamp                       WAMP with JSON, over RawSocket or WebSocket
//	socketio, topics           the WebSocket servers in bench/peers
//	bare                       relay's frames without a session, for a server that only echoes
//	websocket                  only the WebSocket handshake
//
// It prints one JSON object per line: {"mark":"open"} when everything is connected, {"mark":"begin"} and
// {"mark":"end"} around the measured time (read the server's CPU time then), {"progress":...} once a second, and
// finally the result. Latencies are in microseconds. cpu_s is this process's CPU time; if it is close to the measured
// time, the generator was the bottleneck.
//
// With -rounds, it measures once for each line on standard input and prints a result each time. Between rounds the
// connections stay open and idle, so that several generators can take turns. It exits at the end of the input.
package main

import (
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"runtime/debug"
	"syscall"
	"time"
)

func emit(value any) {
	text, _ := json.Marshal(value)
	os.Stdout.Write(append(text, '\n'))
}

func cpuSeconds() float64 {
	var usage syscall.Rusage
	syscall.Getrusage(syscall.RUSAGE_SELF, &usage)
	return float64(usage.Utime.Nano()+usage.Stime.Nano()) / 1e9
}

// The options that a dialect is created with.
type options struct {
	token    string
	stream   bool // the transport is a byte stream, not a WebSocket
	json     bool // bodies are JSON objects
	ack      bool // publications and pushes ask for an acknowledgement
	noCount  bool // that acknowledgement need not wait for the counts of other nodes
	metadata bool // messages have one metadata entry
	conflate bool // publications have a conflation key and a TTL
	presence bool // subscriptions ask for recovery and for join and leave events

	persistent bool // MQTT sessions outlast their connections
}

func binaryRelay(messages relayMessages) dialect {
	if messages.stream {
		return &relayStream{relayMessages: messages}
	}
	return messages
}

var dialects = map[string]func(options) dialect{
	"relay":          func(o options) dialect { return binaryRelay(newRelay(o, false)) },
	"relay-sdk":      func(o options) dialect { return binaryRelay(newRelay(o, true)) },
	"relay-json":     func(o options) dialect { return &relayJSON{newRelay(o, false)} },
	"relay-json-sdk": func(o options) dialect { return &relayJSON{newRelay(o, true)} },
	"bare":           func(o options) dialect { return binaryRelay(relayMessages{options: o, bare: true}) },
	"websocket":      func(o options) dialect { return handshakeOnly{relayMessages{options: o, bare: true}} },
	"nats":           func(o options) dialect { return &nats{options: o} },
	"mqtt":           func(o options) dialect { return &mqtt{options: o} },
	"centrifuge":     func(o options) dialect { return &centrifuge{options: o} },
	"wamp":           func(o options) dialect { return &wamp{ticket: o.token} },
	"socketio":       func(options) dialect { return socketIO{} },
	"topics":         func(options) dialect { return topics{} },
}

// handshakeOnly performs the WebSocket handshake, and sends nothing after it.
type handshakeOnly struct{ relayMessages }

func (h handshakeOnly) open(dst []byte, user string) []byte       { return nil }
func (h handshakeOnly) parse(data []byte, ev *event) (int, error) { panic("only on a WebSocket") }
func (r relayMessages) parse(data []byte, ev *event) (int, error) { panic("only on a WebSocket") }

func main() {
	r := &run{started: time.Now(), released: make(chan struct{}), sleep: sleepExactly}
	var (
		dialectName = flag.String("dialect", "relay", "what to speak")
		workload    = flag.String("workload", "echo",
			"echo, fanout, bursts, rooms, push, rpc, connect, join, idle, sessions, spread, groups, put, etcd, store, "+
				"scatter, post, notify, events, tunnel, chat")
		loginFile = flag.String("logins", "", "file with a user name and a token on each line; each connection takes the next")
		ca        = flag.String("ca", "", "PEM file with the certificates to trust, instead of the system's")
		rounds    = flag.Bool("rounds", false, "measure once for each line on standard input, and pause in between")
		seconds   = flag.Float64("seconds", 3, "how long to measure")
		warmup    = flag.Float64("warmup", 1, "how long to run before")
		members   = flag.Int("members", 200, "groups, rooms, post, notify, join, sessions: members of each channel")
		hold      = flag.Bool("hold", false, "send at the rate, and measure, when a line comes on standard input")
		channels  = flag.Int("channels", 1000, "spread, store, scatter: number of channels")
		apiKey    = flag.String("api-key", "", "post: the key for the server's HTTP API")
		prefix    = flag.String("store-prefix", "", "notify: what publishers put before a room's name, for a server that republishes")
		service   = flag.String("service", "127.0.0.1:8001", "tunnel: where to run the web server that the tunnel leads to")
		topic     = flag.String("topic", "lobby", "chat: the channel of all clients")
		expected  = flag.String("expect", "", "echo: text that the body of every reply must contain")
	)
	flag.StringVar(&r.address, "address", "tcp://127.0.0.1:8000",
		"tcp://host:port, tls://host:port, unix:///path, ws://host:port/path or wss://...; several, with commas, are used in turn")
	flag.StringVar(&r.logins.token, "token", "", "bearer token for all connections")
	flag.BoolVar(&r.options.json, "json", false, "bodies are JSON objects")
	flag.BoolVar(&r.options.ack, "ack", false, "ask for an acknowledgement of each publication and push; in MQTT, use QoS 1")
	flag.BoolVar(&r.options.noCount, "no-count", false, "give relay's publications and pushes the flag no_count")
	flag.BoolVar(&r.options.metadata, "metadata", false, "add one metadata entry to each of relay's messages")
	flag.BoolVar(&r.options.conflate, "conflate", false, "relay-json: add a conflation key and a TTL to each publication")
	flag.BoolVar(&r.options.presence, "presence", false, "centrifuge: subscribe with recovery and with join and leave events")
	flag.BoolVar(&r.options.persistent, "persistent", false, "mqtt: use persistent sessions, which stay on the server afterwards")
	flag.StringVar(&r.receivers, "receivers", "", "push: address for the receivers, if another")
	flag.StringVar(&r.source, "source", "", "addresses of the clients, in turn, as 127.0.0.2,127.0.0.3")
	flag.StringVar(&r.user, "user", "u", "what names of users begin with")
	flag.StringVar(&r.channel, "channel", "bench", "channel")
	flag.StringVar(&r.procedure, "procedure", "bench.echo", "procedure")
	flag.StringVar(&r.publishBy, "publish-by", "", "bursts, chat: instead of publishing, call this procedure, which publishes to CHANNEL.0 or TOPIC")
	flag.IntVar(&r.connections, "connections", 100, "connections, subscribers or pairs")
	flag.IntVar(&r.window, "window", 1, "in flight: per connection (echo) or in all")
	flag.IntVar(&r.payload, "payload", 128, "bytes of a body, at least 16")
	flag.Float64Var(&r.rate, "rate", 0, "open loop: so many a second, with intended times; 0: closed loop")
	flag.Parse()
	debug.SetGCPercent(400)
	r.setBody()
	if r.newDialect = dialects[*dialectName]; r.newDialect == nil {
		fatal(fmt.Errorf("there is no dialect %q", *dialectName))
	}
	if *rounds && r.rate > 0 {
		fatal(fmt.Errorf("-rounds cannot pause an open loop; leave out -rate"))
	}
	err := r.logins.load(*loginFile)
	if err == nil {
		r.roots, err = loadRoots(*ca)
	}
	if err != nil {
		fatal(err)
	}
	if *rounds {
		r.gate.close()
	}
	switch *workload {
	case "echo":
		err = r.echo([]byte(*expected))
	case "fanout":
		err = r.fanOut()
	case "bursts":
		err = r.bursts()
	case "chat":
		err = r.chat(*topic)
	case "rooms":
		err = r.rooms(*members)
	case "scatter":
		err = r.scatter(*channels)
	case "post":
		err = r.post(*members, *apiKey)
	case "notify":
		err = r.notify(*members, *prefix)
	case "events":
		err = r.events()
	case "tunnel":
		err = r.tunnel(*service)
	case "join":
		r.join(*members)
	case "sessions":
		err = r.sessions(*members)
	case "push":
		err = r.push()
	case "rpc":
		err = r.rpc()
	case "connect":
		err = r.connect()
	case "idle":
		err = r.idle()
	case "spread":
		err = r.spread(*channels)
	case "groups":
		err = r.groups(*members)
	case "put":
		err = r.put()
	case "etcd":
		err = r.etcd()
	case "store":
		err = r.store(*channels)
	default:
		err = fmt.Errorf("there is no workload %q", *workload)
	}
	if err != nil {
		fatal(err)
	}
	emit(map[string]string{"mark": "open"})
	if *hold {
		var line [1]byte
		os.Stdin.Read(line[:])
	}
	close(r.released)
	if *rounds {
		r.rounds(*warmup, *seconds)
	} else {
		emit(r.measure(*warmup, *seconds))
	}
	r.ending.Store(true)
	r.gate.open()
	r.leave()
}

// measure waits for the warm-up and the measured time, and returns the result.
func (r *run) measure(warmup, seconds float64) map[string]any {
	time.Sleep(time.Duration(warmup * float64(time.Second)))
	r.latency.reset()
	emit(map[string]string{"mark": "begin"})
	begin, cpu, count, sent := r.now(), cpuSeconds(), r.count.Load(), r.sent.Load()
	acknowledged := confirmations.Load()
	until := begin + time.Duration(seconds*float64(time.Second))
	for left := until - r.now(); left > 0; left = until - r.now() {
		time.Sleep(min(left, time.Second))
		took := (r.now() - begin).Seconds()
		emit(map[string]any{"progress": map[string]float64{"at_s": took, "rate": float64(r.count.Load()-count) / took}})
	}
	counted, took := r.count.Load()-count, (r.now() - begin).Seconds()
	emit(map[string]string{"mark": "end"})
	us := func(q float64) float64 { return float64(r.latency.percentile(q)) / 1000 }
	result := map[string]any{
		"count": counted, "seconds": took, "rate": float64(counted) / took, "sent": r.sent.Load() - sent,
		"errors": r.errors.Load(), "cpu_s": cpuSeconds() - cpu, "total": r.count.Load(),
		"latency_us": map[string]float64{
			"p50": us(0.5), "p90": us(0.9), "p99": us(0.99), "p999": us(0.999), "max": float64(r.latency.max) / 1000,
		},
		"acknowledged": confirmations.Load() - acknowledged,
		"histogram_ns": r.latency.sparse(),
	}
	if text, ok := r.firstError.Load().(string); ok {
		result["first_error"] = text
	}
	return result
}
