// viewer URL PATTERN TOKEN: prints the state of a view as a line of JSON whenever it calls back. With a login TOKEN, it
// gets subscription tokens from the procedure "token". It is built from within the client's module.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"log"
	"os"
	"time"

	"relay.invalid/relay"
)

func show(view *relay.LastValuesView, channels []string) {
	values := map[string]json.RawMessage{}
	for channel, m := range view.Values() {
		values[channel] = m.Data
	}
	failed := &relay.Error{}
	errors.As(view.Err(), &failed)
	state := map[string]any{
		"values":   values,
		"channels": append([]string{}, channels...),
		"current":  view.IsCurrent(),
		"reason":   view.StaleReason(),
		"error":    uint32(failed.Code),
	}
	if err := json.NewEncoder(os.Stdout).Encode(state); err != nil {
		log.Fatal(err)
	}
}

func main() {
	ctx := context.Background()
	url, pattern, login := os.Args[1], os.Args[2], os.Args[3]
	client, err := relay.Connect(ctx, url, relay.Token(login), relay.IgnoreAdvertised(), relay.OnError(nil),
		relay.Backoff(100*time.Millisecond, 300*time.Millisecond))
	if err != nil {
		log.Fatal(err)
	}

	var options []relay.ViewOption
	if login != "" {
		options = append(options, relay.ViewTokenFunc(func(ctx context.Context) (string, error) {
			reply, err := client.Call(ctx, "token", "go")
			if err != nil {
				return "", err
			}
			return string(reply.Data), nil
		}))
	}
	if _, err := client.LastValuesView(ctx, pattern, show, options...); err != nil {
		log.Fatal(err)
	}
	time.Sleep(time.Hour) // The test ends the program.
}
