package main

import (
	"bufio"
	"os"
	"sync/atomic"
)

// A gate pauses the load between rounds. A closed loop stops by itself once its senders wait here. The zero value is
// open.
type gate struct{ closed atomic.Pointer[chan struct{}] }

func (g *gate) close() {
	opened := make(chan struct{})
	g.closed.Store(&opened)
}

func (g *gate) open() {
	if opened := g.closed.Swap(nil); opened != nil {
		close(*opened)
	}
}

func (g *gate) wait() {
	if opened := g.closed.Load(); opened != nil {
		<-*opened
	}
}

// rounds measures once for each line on standard input.
func (r *run) rounds(warmup, seconds float64) {
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		r.gate.open()
		result := r.measure(warmup, seconds)
		r.gate.close()
		if r.afterRound != nil {
			r.afterRound()
		}
		emit(result)
	}
}
