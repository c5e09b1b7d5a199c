package main

import (
	"fmt"
	"math/rand"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// Workloads whose clients are subscribed to rooms.

func (r *run) room(number int) string { return r.channel + "." + strconv.Itoa(number) }

// publishInTurn serves subscribers, and keeps window publications in flight that each reach members of them. It writes
// burst publications at a time; next returns the connection and the channel for each write.
func (r *run) publishInTurn(subscribers []*conn, members, burst int, next func(write int) (*conn, string)) {
	var needed atomic.Int64 // deliveries that must have arrived before the next write
	wake := make(chan struct{}, 1)
	r.listen(subscribers, members, func(_ *conn, n int) {
		if r.count.Add(int64(n)) >= needed.Load() {
			select {
			case wake <- struct{}{}:
			default:
			}
		}
	})
	go func() {
		var out, body []byte
		seq := uint32(1)
		for write := 0; !r.ending.Load(); write++ {
			needed.Store(int64((write+1)*burst-r.window) * int64(members))
			for r.count.Load() < needed.Load() {
				<-wake
			}
			c, channel := next(write)
			out = out[:0]
			for range burst {
				body = r.stamp(body, r.now())
				if r.publishBy == "" {
					out = c.speak.publish(out, channel, body)
				} else {
					seq++
					out = c.speak.call(out, r.publishBy, seq, body)
				}
			}
			r.sent.Add(int64(burst))
			r.check(c.send(out))
		}
	}()
}

// bursts has one publisher write window publications at once, and again when all subscribers have them. Unlike in
// fanOut, the size of a write does not depend on the server.
func (r *run) bursts() error {
	channel := r.room(0)
	subscribers, publisher, err := r.audience(func(c *conn) error { return c.ask(c.speak.subscribe(nil, channel)) })
	if err != nil {
		return err
	}
	r.publishInTurn(subscribers, len(subscribers), r.window, func(int) (*conn, string) { return publisher, channel })
	return nil
}

// chat has window publishers take turns on one channel, so that each has only one publication in flight.
func (r *run) chat(channel string) error {
	subscribers, err := r.open(r.connections, "", func(c *conn) error { return c.ask(c.speak.subscribe(nil, channel)) })
	if err != nil {
		return err
	}
	publishers, err := r.openGated(r.window, "", nil)
	if err != nil {
		return err
	}
	for _, c := range publishers {
		r.serve(c, func(*conn, *event) {}, nil)
	}
	r.publishInTurn(subscribers, len(subscribers), 1, func(write int) (*conn, string) {
		return publishers[write%len(publishers)], channel
	})
	return nil
}

// openRooms opens the connections, and subscribes each to a room with the given number of members.
func (r *run) openRooms(members int) ([]*conn, error) {
	if r.connections%members != 0 {
		return nil, fmt.Errorf("-connections must be a multiple of -members")
	}
	return r.openGated(r.connections, r.user, func(c *conn) error {
		return c.ask(c.speak.subscribe(nil, r.room(c.number/members)))
	})
}

// rooms divides the connections into rooms. The rooms take turns to publish, and so do the members of each.
func (r *run) rooms(members int) error {
	conns, err := r.openRooms(members)
	if err != nil {
		return err
	}
	rooms := len(conns) / members
	r.publishInTurn(conns, members, 1, func(write int) (*conn, string) {
		return conns[write%rooms*members+write/rooms%members], r.room(write % rooms)
	})
	return nil
}

// A publishFunc publishes one message, and returns when the server has acknowledged it.
type publishFunc func(room string, body []byte) error

// publishToRooms has up to window back ends share the rooms of subscribers, and publish to them in turn. Each does so
// again once it has the acknowledgement and all members have the message.
func (r *run) publishToRooms(subscribers []*conn, members int, connect func(number int) (publishFunc, error)) error {
	rooms := len(subscribers) / members
	undelivered := make([]sync.WaitGroup, rooms)
	for room := range rooms {
		r.listen(subscribers[room*members:][:members], members, func(_ *conn, n int) {
			r.count.Add(int64(n))
			undelivered[room].Add(-n)
		})
	}
	backends := min(r.window, rooms)
	for number := range backends {
		publish, err := connect(number)
		if err != nil {
			return err
		}
		go func() {
			room := number
			for r.gate.wait(); !r.ending.Load(); r.gate.wait() {
				undelivered[room].Add(members)
				r.sent.Add(1)
				r.check(publish(r.room(room), r.stamp(nil, r.now())))
				undelivered[room].Wait()
				if room += backends; room >= rooms {
					room = number
				}
			}
		}()
	}
	return nil
}

// notify is like post, but the back ends are clients, whose publications are acknowledged once they are stored. They
// put prefix before the name of a room.
func (r *run) notify(members int, prefix string) error {
	subscribers, err := r.openRooms(members)
	if err != nil {
		return err
	}
	return r.publishToRooms(subscribers, members, func(int) (publishFunc, error) {
		opened, err := r.open(1, "", subscribeToReplies)
		if err != nil {
			return nil, err
		}
		backend := opened[0]
		speak, able := backend.speak.(storer)
		if !able {
			return nil, fmt.Errorf("this dialect has no answered publications")
		}
		stored := make(chan struct{}, 1)
		r.serve(backend, func(_ *conn, ev *event) {
			if ev.kind == response {
				confirmations.Add(1)
				stored <- struct{}{}
			}
		}, nil)
		seq := uint32(1)
		return func(room string, body []byte) error {
			seq++
			err := backend.send(speak.store(nil, prefix+room, seq, body))
			if err == nil {
				<-stored
			}
			return err
		}, nil
	})
}

// scatter has one publisher write window publications to random rooms that have no members, and again when all are
// acknowledged. It does not measure latency.
func (r *run) scatter(rooms int) error {
	publishers, err := r.openGated(1, "", nil)
	if err != nil {
		return err
	}
	publisher := publishers[0]
	speak, able := publisher.speak.(storer)
	if !able {
		return fmt.Errorf("this dialect has no answered publications")
	}
	appendBurst := func(out []byte) []byte {
		for i := range r.window {
			out = speak.store(out, r.room(rand.Intn(rooms)), uint32(i)+2, r.body) // seq 1 is for subscriptions
		}
		r.sent.Add(int64(r.window))
		return out
	}
	r.serve(publisher, func(c *conn, _ *event) {
		if r.count.Add(1) == r.sent.Load() {
			c.out = appendBurst(c.out)
		}
	}, nil)
	r.start(publisher, appendBurst(nil))
	return nil
}

// enter subscribes a connection to its room and leaves it idle. It answers pings from now on, because opening many
// connections can take longer than a server waits for a pong.
func (r *run) enter(c *conn, members int) error {
	if err := c.ask(c.speak.subscribe(nil, r.room(c.number/members))); err != nil {
		return err
	}
	r.serve(c, func(*conn, *event) {}, nil)
	r.count.Add(1)
	return nil
}

// sessions opens idle sessions with one subscription each.
func (r *run) sessions(members int) error {
	_, err := r.open(r.connections, r.user, func(c *conn) error { return r.enter(c, members) })
	return err
}

// join has window workers open such sessions as fast as they can, up to connections in a round. The sessions are
// closed after the round, so that only opening them is measured.
func (r *run) join(members int) {
	var opening sync.RWMutex
	var opened atomic.Int64
	addresses := strings.Split(r.address, ",")
	openOne := func() error {
		opening.RLock()
		defer opening.RUnlock()
		number, before := int(opened.Add(1)-1), r.now()
		if number >= r.connections {
			return fmt.Errorf("all %d sessions are open; raise -connections or shorten the round", r.connections)
		}
		c, err := r.dial(addresses[number%len(addresses)], r.logins.next(r.user+strconv.Itoa(number)), number)
		if err == nil {
			err = r.enter(c, members)
		}
		r.latency.add(int64(r.now() - before))
		return err
	}
	for range r.window {
		go func() {
			for r.gate.wait(); !r.ending.Load(); r.gate.wait() {
				if err := openOne(); err != nil {
					r.fail(err)
					return
				}
			}
		}()
	}
	r.afterRound = func() {
		opening.Lock()
		defer opening.Unlock()
		r.leave()
		r.served.Range(func(c, _ any) bool {
			c.(*conn).abort()
			r.served.Delete(c)
			return true
		})
		opened.Store(0)
		time.Sleep(50 * time.Millisecond) // for the server to finish closing them
	}
}
