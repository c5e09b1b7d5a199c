// Centrifuge checks that centrifuge-go, in JSON and protobuf, interoperates with a client of relay's own protocol. It
// prints each behaviour that passes and then "ok", or the first failure.
//
//	centrifuge ws://HOST:PORT/connection/websocket HOST:PORT TOKEN
//
// The second address is that of relay's stream protocol. Channels kept.** have history.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"strings"
	"time"

	"github.com/centrifugal/centrifuge-go"
)

const giveUp = 10 * time.Second

func check(what string, found, wanted any) {
	if fmt.Sprint(found) != fmt.Sprint(wanted) {
		fmt.Printf("%s: %v, expected %v\n", what, found, wanted)
		os.Exit(1)
	}
}

func next[T any](what string, from chan T) T {
	select {
	case found := <-from:
		return found
	case <-time.After(giveUp):
		fmt.Println("waited in vain:", what)
		os.Exit(1)
		panic(what)
	}
}

// native speaks relay's protocol as JSON lines.
type native struct {
	connection net.Conn
	lines      *bufio.Reader
}

func dial(address string) *native {
	connection, err := net.Dial("tcp", address)
	check("relay", err, nil)
	found := &native{connection, bufio.NewReader(connection)}
	found.ask(`{"kind":"hello"}`, "welcome")
	return found
}

func (n *native) ask(line, kind string) string {
	fmt.Fprintln(n.connection, line)
	return n.wait(kind)
}

func (n *native) wait(kind string) string {
	n.connection.SetReadDeadline(time.Now().Add(giveUp))
	for {
		line, err := n.lines.ReadString('\n')
		check(kind, err, nil)
		if strings.Contains(line, `"kind":"`+kind+`"`) {
			return line
		}
	}
}

func meet(form string, client *centrifuge.Client, other *native) {
	ctx, cancel := context.WithTimeout(context.Background(), giveUp)
	defer cancel()
	connected := make(chan bool, 10)
	client.OnConnected(func(centrifuge.ConnectedEvent) { connected <- true })
	check("connect", client.Connect(), nil)
	next("connected", connected)

	channel, name := "kept:go:"+form, "kept.go."+form
	options := centrifuge.SubscriptionConfig{Recoverable: true, Positioned: true, JoinLeave: true}
	subscription, err := client.NewSubscription(channel, options)
	check("subscription", err, nil)
	got, joined := make(chan string, 10), make(chan string, 10)
	states := make(chan centrifuge.SubscribedEvent, 10)
	subscription.OnPublication(func(event centrifuge.PublicationEvent) {
		got <- fmt.Sprintf("%d %s", event.Offset, event.Data)
	})
	subscription.OnJoin(func(event centrifuge.JoinEvent) { joined <- event.User })
	subscription.OnSubscribed(func(event centrifuge.SubscribedEvent) { states <- event })
	check("subscribe", subscription.Subscribe(), nil)
	check("positioned", next("subscribed", states).Positioned, true)
	check("join", next("join", joined), "joe")

	other.ask(`{"kind":"subscribe","seq":1,"name":"`+name+`"}`, "reply")
	_, err = subscription.Publish(ctx, []byte(`{"a":1}`))
	check("publish", err, nil)
	check("at relay's client", strings.Contains(other.wait("event"), `"body":{"a":1}`), true)
	publish := `{"kind":"publish","seq":2,"name":"` + name + `","body":`
	other.ask(publish+`[2]}`, "reply")
	check("own", next("own", got), `1 {"a":1}`)
	check("relay's", next("relay's", got), `2 [2]`)
	fmt.Println(form, "events")

	check("disconnect", client.Disconnect(), nil)
	other.ask(publish+`[3]}`, "reply")
	check("connect", client.Connect(), nil)
	check("recovered", next("subscribed", states).Recovered, true)
	check("missed", next("missed", got), `3 [3]`)
	fmt.Println(form, "recovery")

	history, err := subscription.History(ctx, centrifuge.WithHistoryLimit(2))
	check("history", err, nil)
	check("publications", []any{len(history.Publications), history.Offset}, []any{2, 3})
	stats, err := subscription.PresenceStats(ctx)
	check("presence", err, nil)
	check("clients", []any{stats.NumClients, stats.NumUsers}, []any{2, 2})
	_, err = client.RPC(ctx, "nobody", []byte("1"))
	var refused *centrifuge.Error
	check("nobody", errors.As(err, &refused) && refused.Code == 104, true)
	client.Close()
	fmt.Println(form, "history, presence, errors")
}

func main() {
	config := centrifuge.Config{Token: os.Args[3]}
	meet("json", centrifuge.NewJsonClient(os.Args[1], config), dial(os.Args[2]))
	meet("protobuf", centrifuge.NewProtobufClient(os.Args[1], config), dial(os.Args[2]))
	fmt.Println("ok")
}
