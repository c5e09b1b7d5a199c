package relay_test

import (
	"context"
	"fmt"
	"log"
	"os"

	"relay.invalid/relay"
)

// The examples connect to RELAY_URL, such as tcp://127.0.0.1:8000.
func Example() {
	ctx := context.Background()
	client, err := relay.Connect(ctx, os.Getenv("RELAY_URL"), relay.User("ann"))
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	sub, err := client.SubscribeSync(ctx, "room.*")
	if err != nil {
		log.Fatal(err)
	}
	if _, err := client.Publish(ctx, "room.1", "hello"); err != nil {
		log.Fatal(err)
	}
	m, err := sub.Next(ctx)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("%s in %s: %s\n", m.From.User, m.Name, m.Data)
	// Output: ann in room.1: hello
}

func ExampleClient_Register() {
	ctx := context.Background()
	client, err := relay.Connect(ctx, os.Getenv("RELAY_URL"))
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	add := func(ctx context.Context, request *relay.Request) (any, error) {
		var terms [2]int
		if err := request.Decode(&terms); err != nil {
			return nil, err
		}
		return terms[0] + terms[1], nil
	}
	if _, err := client.Register(ctx, "calc.add", add, relay.Shared(relay.PolicyRoundRobin)); err != nil {
		log.Fatal(err)
	}

	reply, err := client.Call(ctx, "calc.add", []int{2, 3})
	if err != nil {
		log.Fatal(err)
	}
	var sum int
	if err := reply.Decode(&sum); err != nil {
		log.Fatal(err)
	}
	fmt.Println(sum)
	// Output: 5
}

func ExampleClient_Consume() {
	ctx := context.Background()
	client, err := relay.Connect(ctx, os.Getenv("RELAY_URL"))
	if err != nil {
		log.Fatal(err)
	}
	defer client.Drain(ctx) // waits until the acknowledgement is stored

	type Mail struct{ To string }
	sent := make(chan string)
	send := func(ctx context.Context, delivery *relay.Delivery) error {
		var mail Mail
		if err := delivery.Decode(&mail); err != nil {
			return relay.Permanent(err) // retrying would not help
		}
		sent <- mail.To
		return nil
	}
	if _, err := client.Consume(ctx, "mail", send, relay.Concurrency(8)); err != nil {
		log.Fatal(err)
	}
	if _, err := client.Enqueue(ctx, "mail", Mail{To: "bob"}); err != nil {
		log.Fatal(err)
	}
	fmt.Println("sent to", <-sent)
	// Output: sent to bob
}

// This example needs a node on which the channel has a history.
func ExampleClient_HistoryAll() {
	ctx := context.Background()
	client, err := relay.Connect(ctx, os.Getenv("RELAY_URL"))
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	for _, word := range []string{"one", "two", "three"} {
		if _, err := client.Publish(ctx, "chat.words", word, relay.IdempotencyKey(word)); err != nil {
			log.Fatal(err)
		}
	}
	for m, err := range client.HistoryAll(ctx, "chat.words", relay.HistoryQuery{Backwards: true}) {
		if err != nil {
			log.Fatal(err)
		}
		fmt.Printf("%d %s\n", m.Offset, m.Data)
	}
	// Output:
	// 3 three
	// 2 two
	// 1 one
}
