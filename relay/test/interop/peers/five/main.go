// Five has due and Fabrica clients for relay.test.interop.compat.with_go. They are built from those of the projects'
// own modules that are available.
//
//	five due     -peer HOST:PORT -transport TCP|WebSocket|KCP [-little] [-route 2] [-seq 2]
//	five fabrica -peer HOST:PORT
//
// The due client uses due's own packer, on the libraries that its transports use. The Fabrica client uses kcp-go and
// smux, configured as in Fabrica's dialer. Each calls a procedure that reverses bodies, and finally prints "ok".
package main

import (
	"bytes"
	"crypto/rand"
	"flag"
	"fmt"
	"os"
	"slices"
)

var (
	peer       = flag.String("peer", "", "the listener")
	transport  = flag.String("transport", "TCP", "of due")
	little     = flag.Bool("little", false, "due's byte order")
	routeBytes = flag.Int("route", 2, "due's routeBytes")
	seqBytes   = flag.Int("seq", 2, "due's seqBytes")
)

func check(err error) {
	if err != nil {
		fmt.Println(err)
		os.Exit(1)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func expect(right bool, what string) {
	if !right {
		check(fmt.Errorf("not right: %s", what))
	}
}

// reverses checks that ask reverses bodies of several sizes.
func reverses(ask func(number int, body []byte) []byte) {
	for number, size := range []int{0, 1, 128, 1400, 5000} {
		body := make([]byte, size)
		must(rand.Read(body))
		got := ask(number, body)
		slices.Reverse(body)
		expect(bytes.Equal(got, body), fmt.Sprintf("the reply to %d bytes", size))
	}
}

func main() {
	expect(len(os.Args) > 1, "the first argument is due or fabrica")
	check(flag.CommandLine.Parse(os.Args[2:]))
	if os.Args[1] == "due" {
		due()
	} else {
		fabrica()
	}
	fmt.Println("ok")
}
