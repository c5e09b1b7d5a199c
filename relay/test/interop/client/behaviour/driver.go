// Drives the Go client. driver.py describes the commands. It is built from within the client's module.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"relay.invalid/relay"
)

type object = map[string]any

// application is one client, with its subscriptions, registrations and consumers by handle. Handle 0 is the latest of
// each.
type application struct {
	client                                  *relay.Client
	subscriptions, registrations, consumers sync.Map
	cancels, questions                      sync.Map
	questionCount                           atomic.Int64
}

type command struct {
	*application
	ID, Handle            int
	Question              int64
	App, Op, Name, URL    string
	Device, Token, Replay string
	Value                 any
	Waits                 bool
	TokenURL              string `json:"token_url"`
	AsksToken             bool   `json:"asks_token"`
	KeepTrying            bool   `json:"keep_trying"`
	TimeoutMS             int    `json:"timeout_ms"`
	RequestTimeoutMS      int    `json:"request_timeout_ms"`
	HeartbeatMS           int    `json:"heartbeat_ms"`
	NoAck                 bool   `json:"no_ack"`
	NoCount               bool   `json:"no_count"`
}

var output sync.Mutex

var replays = map[string]relay.SubscribeOption{
	"since":      relay.Since(relay.Position{}),
	"last":       relay.Last(1000),
	"newest":     relay.Last(1),
	"since_time": relay.SinceTime(time.UnixMilli(1)),
	"retained":   relay.WithRetained(),
}

func load[T any](values *sync.Map, key any) T {
	value, _ := values.Load(key)
	return value.(T)
}

func millis(n int) time.Duration { return time.Duration(n) * time.Millisecond }

func write(line object) {
	output.Lock()
	defer output.Unlock()
	if err := json.NewEncoder(os.Stdout).Encode(line); err != nil {
		panic(err)
	}
}

func (c command) emit(event string, value any) {
	write(object{"app": c.App, "handle": c.ID, "event": event, "value": value})
}

func (c command) ask(event string, value any) <-chan string {
	number, answer := c.questionCount.Add(1), make(chan string, 1)
	c.questions.Store(number, answer)
	write(object{"app": c.App, "handle": c.ID, "event": event, "value": value, "question": number})
	return answer
}

func describe(err error) object {
	failed := &relay.Error{}
	if !errors.As(err, &failed) {
		errors.As(err, &failed.Code)
	}
	if err == relay.ErrClosed {
		failed.Code = relay.ErrConnectionClosed
	} else if failed.Code == 0 && errors.Is(err, context.Canceled) {
		failed.Code = relay.ErrCancelled
	}
	outcome := "unknown"
	if failed.NotDone {
		outcome = "not_done"
	}
	return object{"code": uint32(failed.Code), "outcome": outcome, "text": err.Error()}
}

func (c command) emitWhenDone(event string, done <-chan struct{}, reason func() error) {
	<-done
	c.emit(event, describe(reason())["code"])
}

func (c command) askToken(ctx context.Context) (string, error) {
	select {
	case token := <-c.ask("token", nil):
		return token, nil
	case <-ctx.Done():
		return "", ctx.Err()
	}
}

// tokenSource returns the command's token function, or nil if it has none.
func (c command) tokenSource() relay.TokenSource {
	if c.AsksToken {
		return c.askToken
	}
	if c.TokenURL == "" {
		return nil
	}
	return func(ctx context.Context) (string, error) {
		request, err := http.NewRequestWithContext(ctx, http.MethodGet, c.TokenURL, nil)
		if err != nil {
			return "", err
		}
		response, err := http.DefaultClient.Do(request)
		if err != nil {
			return "", err
		}
		defer response.Body.Close()
		if response.StatusCode == http.StatusUnauthorized {
			return "", relay.ErrUnauthenticated
		}
		if response.StatusCode != http.StatusOK {
			return "", errors.New(response.Status)
		}
		token, err := io.ReadAll(response.Body)
		return string(token), err
	}
}

func (c command) fail(ctx context.Context, request *relay.Request) (any, error) {
	switch string(request.Data) {
	case "nested call":
		_, err := c.client.Call(ctx, "nobody.provides.this", nil)
		return nil, fmt.Errorf("sending the receipt: %w", err)
	case "invalid request":
		return c.client.Publish(ctx, strings.Repeat("x", 300), 1)
	case "own refusal":
		return nil, &relay.Error{Code: 1400, Message: "busy", NotDone: true}
	case "invalid data":
		return nil, &relay.Error{Code: 1400, Message: "bad quantity", Data: json.RawMessage("{")}
	case "malformed error":
		return nil, (*relay.Error)(nil)
	case "huge error":
		return nil, errors.New(strings.Repeat("x", 2_000_000))
	case "invalid result":
		return make(chan int), nil
	case "huge result":
		return strings.Repeat("x", 2_000_000), nil
	case "crash":
		panic("a bug")
	}
	return "ok", nil
}

func (c command) connect(ctx context.Context) (err error) {
	options := []relay.Option{
		relay.Token(c.Token),
		relay.TokenFunc(c.tokenSource()),
		relay.Device(c.Device),
		relay.ConnectTimeout(millis(c.TimeoutMS)),
		relay.RequestTimeout(millis(c.RequestTimeoutMS)),
		relay.Heartbeat(millis(c.HeartbeatMS)),
		relay.Backoff(100*time.Millisecond, 300*time.Millisecond),
		relay.OnConnect(func(session relay.Session) {
			c.emit("connected", true)
			if !session.Resumed {
				c.emit("session", nil)
			}
		}),
		relay.OnDisconnect(func(error) { c.emit("connected", false) }),
		relay.OnError(func(err error) { c.emit("notice", describe(err)["code"]) }),
	}
	if c.KeepTrying {
		options = append(options, relay.RetryConnect())
	}
	if c.client, err = relay.Connect(ctx, c.URL, options...); err == nil {
		go c.emitWhenDone("closed", c.client.Done(), c.client.Err)
	}
	return err
}

func (c command) subscribe(ctx context.Context) (recovered bool, err error) {
	onPresence := func(event relay.PresenceEvent) {
		if event.Kind == relay.Updated {
			c.emit("updated", event.Members[0].Info)
		}
	}
	options := []relay.SubscribeOption{relay.AsMember("", c.Value), relay.OnPresence(onPresence), relay.WithUpdates()}
	options = append(options, relay.OnGap(func(name string) { c.emit("missed", name) }))
	for _, replay := range strings.Split(c.Replay, " and ") {
		if replay != "" {
			options = append(options, replays[replay])
		}
	}
	options = append(options, relay.SubscriptionToken(c.Token))
	if source := c.tokenSource(); source != nil {
		options = append(options, relay.SubscriptionTokenFunc(source))
	}
	onEvent := func(m *relay.Message) { c.emit("event", json.RawMessage(m.Data)) }
	subscription, err := c.client.Subscribe(ctx, c.Name, onEvent, options...)
	if err != nil {
		return false, err
	}
	c.subscriptions.Store(c.ID, subscription)
	c.subscriptions.Store(0, subscription)
	go c.emitWhenDone("ended", subscription.Done(), subscription.Err)
	return subscription.Recovered(), nil
}

func (c command) echo(_ context.Context, request *relay.Request) (any, error) {
	value := json.RawMessage(request.Data)
	if <-c.ask("called", value) == "raise" {
		return nil, &relay.Error{Code: 1400, Message: "as requested", Data: value}
	}
	var argument struct{ Streams bool }
	if err := request.Decode(&argument); err != nil || !argument.Streams {
		return value, err
	}
	return value, request.Send(context.Background(), value)
}

func (c command) provide(ctx context.Context) error {
	registration, err := c.client.Register(ctx, c.Name, c.echo)
	if err == nil {
		c.registrations.Store(c.ID, registration)
		go c.emitWhenDone("ended", registration.Done(), registration.Err)
	}
	return err
}

func (c command) work(_ context.Context, delivery *relay.Delivery) error {
	if !c.Waits {
		c.emit("job", json.RawMessage(delivery.Data))
		return nil
	}
	switch <-c.ask("job", json.RawMessage(delivery.Data)) {
	case "raise":
		return errors.New("as requested")
	case "nack", "release":
		return relay.RetryAfter(0, nil)
	}
	return nil
}

func (c command) consume(ctx context.Context) error {
	consumer, err := c.client.Consume(ctx, c.Name, c.work, relay.Concurrency(8))
	if err == nil {
		c.consumers.Store(c.ID, consumer)
		c.consumers.Store(0, consumer)
		go c.emitWhenDone("ended", consumer.Done(), consumer.Err)
	}
	return err
}

func (c command) call(ctx context.Context) (json.RawMessage, error) {
	reply, err := c.client.Call(ctx, c.Name, c.Value)
	if err != nil {
		return nil, err
	}
	return reply.Data, nil
}

func (c command) callStream(ctx context.Context) (replies []json.RawMessage, err error) {
	for reply, err := range c.client.CallStream(ctx, c.Name, c.Value) {
		if err != nil {
			return nil, err
		}
		replies = append(replies, reply.Data)
	}
	return replies, nil
}

func (c command) close(ctx context.Context) error {
	switch c.Value {
	case "drain":
		return c.client.Drain(ctx)
	case "release":
		c.client.CloseAndRelease()
	default:
		c.client.Close()
	}
	return nil
}

func (c command) run(ctx context.Context) (result any, err error) {
	switch c.Op {
	case "ping":
	case "answer":
		load[chan string](&c.questions, c.Question) <- c.Value.(string)
	case "abort":
		load[context.CancelFunc](&c.cancels, c.Handle)()
	case "connect":
		err = c.connect(ctx)
	case "session":
		result = c.client.Session().ID
	case "publish":
		if c.NoAck {
			return c.client.Publish(ctx, c.Name, c.Value, relay.NoAck())
		}
		if c.NoCount {
			return c.client.Publish(ctx, c.Name, c.Value, relay.NoCount())
		}
		return c.client.Publish(ctx, c.Name, c.Value)
	case "call":
		return c.call(ctx)
	case "call_stream":
		return c.callStream(ctx)
	case "refresh":
		err = c.client.Refresh(ctx, c.Value.(string))
	case "provide":
		err = c.provide(ctx)
	case "unregister":
		err = load[*relay.Registration](&c.registrations, c.Handle).Unregister(ctx)
	case "register":
		_, err = c.client.Register(ctx, c.Name, c.fail)
	case "subscribe":
		return c.subscribe(ctx)
	case "set_info":
		err = load[*relay.Subscription](&c.subscriptions, c.Handle).SetInfo(ctx, c.Value)
	case "unsubscribe":
		err = load[*relay.Subscription](&c.subscriptions, c.Handle).Unsubscribe(ctx)
	case "consume":
		err = c.consume(ctx)
	case "stop":
		err = load[*relay.Consumer](&c.consumers, c.Handle).Stop(ctx)
	case "close":
		err = c.close(ctx)
	default:
		err = fmt.Errorf("unknown command %q", c.Op)
	}
	return result, err
}

func main() {
	apps := map[string]*application{}
	input := json.NewDecoder(os.Stdin)
	for input.More() {
		c := command{RequestTimeoutMS: 30_000}
		if err := input.Decode(&c); err != nil {
			panic(err)
		}
		if apps[c.App] == nil {
			apps[c.App] = &application{}
		}
		c.application = apps[c.App]
		ctx, cancel := context.WithCancel(context.Background())
		c.cancels.Store(c.ID, cancel)
		go func() {
			if result, err := c.run(ctx); err != nil {
				write(object{"app": c.App, "id": c.ID, "error": describe(err)})
			} else {
				write(object{"app": c.App, "id": c.ID, "result": result})
			}
		}()
	}
}
