package main

import (
	"bytes"
	"crypto/x509"
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

// A run holds the options and the counters of one execution of a workload.
type run struct {
	receivers string              // for push, the receivers' address if it differs from address
	released  chan struct{}       // closed when paced sending may begin
	sleep     func(time.Duration) // between two paced sends

	address, source              string
	user, channel, procedure     string
	publishBy                    string
	newDialect                   func(options) dialect
	options                      options
	roots                        *x509.CertPool
	logins                       logins
	gate                         gate
	opened                       int    // connections so far, which take the addresses in turn
	afterRound                   func() // may be nil
	connections, window, payload int
	rate                         float64
	started                      time.Time
	count                        atomic.Int64 // deliveries, answers or connections
	sent                         atomic.Int64 // publications or calls
	errors                       atomic.Int64
	latency                      histogram
	firstError                   atomic.Value
	ending                       atomic.Bool
	body                         []byte
	stampAt                      int      // the position of the timestamp in body
	served                       sync.Map // the connections that are read
}

const stampBytes = 16

// setBody prepares the body that all messages share: letters, or a JSON object with a timestamp and an array of records.
func (r *run) setBody() {
	if !r.options.json {
		r.body = []byte(strings.Repeat("x", max(r.payload, stampBytes)))
		return
	}
	const start, end = `{"t":"0000000000000000","items":[`, `],"note":""}`
	var records []string
	size := len(start) + len(end) - len(",")
	for id := 1000; ; id++ {
		record := fmt.Sprintf(`{"id":%d,"name":"item %d","price":%d.95,"tags":["new","sale"],"sold":false}`, id, id, id%90+10)
		if size+len(",")+len(record) > r.payload {
			break
		}
		size += len(",") + len(record)
		records = append(records, record)
	}
	body := start + strings.Join(records, ",") + end
	padding := strings.Repeat("x", max(r.payload-len(body), 0))
	r.body, r.stampAt = []byte(strings.TrimSuffix(body, `"}`)+padding+`"}`), len(`{"t":"`)
}

// stamp returns a body with a timestamp, in hexadecimal so that every protocol can carry it as text.
func (r *run) stamp(dst []byte, at time.Duration) []byte {
	const digits = "0123456789abcdef"
	value := uint64(at)
	dst = append(dst[:0], r.body...)
	for i := stampBytes - 1; i >= 0; i-- {
		dst[r.stampAt+i] = digits[value&15]
		value >>= 4
	}
	return dst
}

func (r *run) now() time.Duration { return time.Since(r.started) }

// arrived records the latency since the timestamp in body.
func (r *run) arrived(body []byte) {
	if len(body) < r.stampAt+stampBytes {
		return
	}
	at, err := strconv.ParseUint(string(body[r.stampAt:][:stampBytes]), 16, 64)
	if err == nil {
		r.latency.add(int64(r.now()) - int64(at))
	}
}

func (r *run) fail(err error) {
	if !r.ending.Load() {
		r.errors.Add(1)
		r.firstError.CompareAndSwap(nil, err.Error())
	}
}

// open opens n connections, a few at a time, and calls prepare on each. User names end in the connection's number.
func (r *run) open(n int, user string, prepare func(*conn) error) ([]*conn, error) {
	made := make([]*conn, n)
	var failed atomic.Value
	var waiting sync.WaitGroup
	slots := make(chan struct{}, max(16, n/200)) // more at once for large n, as the server accepts in batches
	addresses := strings.Split(r.address, ",")
	for i := range made {
		address := addresses[r.opened%len(addresses)]
		r.opened++
		waiting.Add(1)
		slots <- struct{}{}
		go func() {
			defer func() { <-slots; waiting.Done() }()
			name := ""
			if user != "" {
				name = user + strconv.Itoa(i)
			}
			c, err := r.dial(address, r.logins.next(name), i)
			if err == nil && prepare != nil {
				err = prepare(c)
			}
			if err != nil {
				failed.CompareAndSwap(nil, fmt.Errorf("connection %d: %w", i, err))
			}
			made[i] = c
		}()
	}
	waiting.Wait()
	if err, _ := failed.Load().(error); err != nil {
		return nil, err
	}
	return made, nil
}

// openGated is open for connections that carry the load, and so send nothing between rounds.
func (r *run) openGated(n int, user string, prepare func(*conn) error) ([]*conn, error) {
	made, err := r.open(n, user, prepare)
	for _, c := range made {
		c.gate = &r.gate
	}
	return made, err
}

// start sends a connection's first messages as soon as the gate opens.
func (r *run) start(c *conn, first []byte) {
	go func() { r.check(c.send(first)) }()
}

// subscribeToReplies prepares a connection for calls, in protocols where replies need a subscription.
func subscribeToReplies(c *conn) error {
	if speak, needed := c.inner.(*nats); needed {
		return c.ask(speak.subscribeToReplies(nil))
	}
	return nil
}

// subscribeToMailbox prepares a connection for pushes, in protocols where they are publications.
func subscribeToMailbox(c *conn) error {
	if speak, needed := c.inner.(interface{ mailbox(user string) string }); needed {
		return c.ask(c.speak.subscribe(nil, speak.mailbox(c.user)))
	}
	return nil
}

// serve starts a goroutine that reads from c; see conn.run for the callbacks.
func (r *run) serve(c *conn, handle func(*conn, *event), after func(*conn, int)) {
	ended := make(chan struct{})
	r.served.Store(c, ended)
	go func() {
		defer close(ended)
		if err := c.run(handle, after); err != nil && !c.leaving.Load() {
			r.fail(err)
		}
	}()
}

// A leaver is a dialect whose sessions may need to be closed explicitly. leave returns nil if this one does not.
type leaver interface {
	leave(dst []byte) []byte
}

// leave sends a goodbye frame where one is needed, and waits until the server has closed those connections.
func (r *run) leave() {
	var open []chan struct{}
	r.served.Range(func(key, ended any) bool {
		c := key.(*conn)
		c.leaving.Store(true)
		if speak, able := c.speak.(leaver); able {
			if goodbye := speak.leave(nil); goodbye != nil && c.send(goodbye) == nil {
				open = append(open, ended.(chan struct{}))
			}
		}
		return true
	})
	late := time.After(5*time.Second + time.Duration(len(open))*time.Millisecond)
	for _, ended := range open {
		select {
		case <-ended:
		case <-late:
			return
		}
	}
}

// paced calls send rate times per second. A late call is made at once, but is passed its intended time.
func (r *run) paced(send func(number int, intended time.Duration)) {
	<-r.released
	interval := float64(time.Second) / r.rate
	begin := r.now()
	for i := 0; !r.ending.Load(); i++ {
		intended := begin + time.Duration(float64(i)*interval)
		for wait := intended - r.now(); wait > 0; wait = intended - r.now() {
			r.sleep(wait)
		}
		send(i, intended)
	}
}

// sleepExactly bypasses the runtime's timers, which round to a millisecond when the process is idle.
func sleepExactly(wait time.Duration) {
	pause := syscall.NsecToTimespec(int64(wait))
	syscall.Nanosleep(&pause, nil)
}

// echo keeps window calls in flight on each connection, or sends rate calls per second in total.
func (r *run) echo(expected []byte) error {
	conns, err := r.openGated(r.connections, r.user, subscribeToReplies)
	if err != nil {
		return err
	}
	for _, c := range conns {
		scratch := make([]byte, 0, r.payload)
		seq := uint32(1)
		r.serve(c, func(c *conn, ev *event) {
			r.arrived(ev.body)
			if !bytes.Contains(ev.body, expected) {
				r.fail(fmt.Errorf("the reply %s lacks %s", ev.body, expected))
			}
			if r.rate == 0 {
				seq++
				scratch = r.stamp(scratch, r.now())
				c.out = c.speak.call(c.out, r.procedure, seq+1<<16, scratch)
			}
		}, r.counted)
	}
	if r.rate > 0 {
		go r.paced(func(i int, intended time.Duration) {
			c := conns[i%len(conns)]
			r.check(c.send(c.speak.call(nil, r.procedure, uint32(i)+2, r.stamp(nil, intended))))
		})
		return nil
	}
	for _, c := range conns {
		var first []byte
		for i := range r.window {
			first = c.speak.call(first, r.procedure, uint32(i)+2, r.stamp(nil, r.now()))
		}
		r.start(c, first)
	}
	return nil
}

func (r *run) counted(c *conn, n int) { r.count.Add(int64(n)) }

func (r *run) check(err error) {
	if err != nil {
		r.fail(err)
	}
}

// audience opens the subscribers, calling subscribe on each, and then one publisher.
func (r *run) audience(subscribe func(*conn) error) (subscribers []*conn, publisher *conn, err error) {
	subscribers, err = r.open(r.connections, "", subscribe)
	if err != nil {
		return nil, nil, err
	}
	publishers, err := r.openGated(1, "", nil)
	if err != nil {
		return nil, nil, err
	}
	r.serve(publishers[0], func(*conn, *event) {}, nil)
	return subscribers, publishers[0], nil
}

// sampled is the number of a message's subscribers that measure its latency. The others only count it.
const sampled = 16

// listen starts reading from subscribers. Each message reaches members of them.
func (r *run) listen(subscribers []*conn, members int, after func(*conn, int)) {
	for i, c := range subscribers {
		r.serve(c, r.listener(i, members), after)
	}
}

func (r *run) listener(number, members int) func(*conn, *event) {
	if number%max(members/sampled, 1) == 0 {
		return func(_ *conn, ev *event) { r.arrived(ev.body) }
	}
	return func(*conn, *event) {}
}

// fanOut has one publisher keep window publications in flight to all subscribers, or send rate per second.
func (r *run) fanOut() error {
	conns, publisher, err := r.audience(func(c *conn) error {
		return c.ask(c.speak.subscribe(nil, r.channel))
	})
	if err != nil {
		return err
	}
	// The publisher waits on wake until the number of deliveries reaches threshold.
	var threshold atomic.Int64
	wake := make(chan struct{}, 1)
	after := func(c *conn, n int) {
		if r.count.Add(int64(n)) >= threshold.Load() {
			select {
			case wake <- struct{}{}:
			default:
			}
		}
	}
	r.listen(conns, len(conns), after)
	if r.rate > 0 {
		go r.paced(func(i int, intended time.Duration) {
			r.sent.Add(1)
			r.check(publisher.send(publisher.speak.publish(nil, r.channel, r.stamp(nil, intended))))
		})
		return nil
	}
	go func() {
		receivers := int64(len(conns))
		published := int64(0)
		var out, body []byte
		for !r.ending.Load() {
			out = out[:0]
			for done := r.count.Load() / receivers; published-done < int64(r.window); published++ {
				body = r.stamp(body, r.now())
				out = publisher.speak.publish(out, r.channel, body)
			}
			r.sent.Store(published)
			threshold.Store((published - int64(r.window) + 1) * receivers)
			if len(out) > 0 {
				r.check(publisher.send(out))
			}
			if r.count.Load() < threshold.Load() {
				<-wake
			}
		}
	}()
	return nil
}

// push sends between pairs of users, with window messages in flight in total or rate per second. Each delivery lets the
// next pair send one.
func (r *run) push() error {
	address := r.address
	if r.receivers != "" {
		r.address = r.receivers
	}
	receivers, err := r.open(r.connections, r.user+"to", subscribeToMailbox)
	if err != nil {
		return err
	}
	r.address = address
	senders, err := r.openGated(r.connections, r.user+"from", nil)
	if err != nil {
		return err
	}
	pairs := len(receivers)
	var turn atomic.Int64
	send := func(i int, at time.Duration) {
		c := senders[i%pairs]
		r.check(c.send(c.speak.push(nil, receivers[i%pairs].user, r.stamp(nil, at))))
	}
	for i := range pairs {
		r.serve(senders[i], func(*conn, *event) {}, nil)
		r.serve(receivers[i], func(c *conn, ev *event) {
			r.arrived(ev.body)
			if r.rate == 0 {
				send(int(turn.Add(1)), r.now())
			}
		}, r.counted)
	}
	if r.rate > 0 {
		go r.paced(send)
		return nil
	}
	go func() {
		for range r.window {
			send(int(turn.Add(1)), r.now())
		}
	}()
	return nil
}

// rpc keeps window calls in flight over all connections. One further client answers them.
func (r *run) rpc() error {
	providers, err := r.open(1, "", func(c *conn) error { return c.ask(c.speak.register(nil, r.procedure)) })
	if err != nil {
		return err
	}
	r.serve(providers[0], func(c *conn, ev *event) { c.out = c.speak.reply(c.out, ev, ev.body) }, nil)
	all := r.window
	r.window = max(1, all/r.connections)
	return r.echo(nil)
}

// connect has window workers open and close sessions as fast as they can.
func (r *run) connect() error {
	for i := range r.window {
		go func() {
			for n := 0; !r.ending.Load(); n++ {
				r.gate.wait()
				before := r.now()
				c, err := r.dial(r.address, r.logins.next(r.user+strconv.Itoa(i)), i)
				if err != nil {
					r.fail(err)
					time.Sleep(10 * time.Millisecond)
					continue
				}
				r.latency.add(int64(r.now() - before))
				r.count.Add(1)
				c.abort()
			}
		}()
	}
	return nil
}

// idle opens connections that only answer pings.
func (r *run) idle() error {
	conns, err := r.open(r.connections, "", nil)
	if err != nil {
		return err
	}
	for _, c := range conns {
		c.buffer = nil
		r.serve(c, func(*conn, *event) {}, nil)
	}
	r.count.Store(int64(len(conns)))
	return nil
}

// spread has one publisher keep window publications in flight to channels with one subscriber each. The channels are
// divided among the connections.
func (r *run) spread(channels int) error {
	conns, publisher, err := r.audience(func(c *conn) error {
		for i := c.number; i < channels; i += r.connections {
			if err := c.ask(c.speak.subscribe(nil, r.channel+strconv.Itoa(i))); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		return err
	}
	next := 0
	var lock sync.Mutex
	send := func(n int) {
		lock.Lock()
		var out []byte
		for range n {
			// Use a large step, so that consecutive publications do not touch adjacent memory.
			next = (next + 7919) % channels
			out = publisher.speak.publish(out, r.channel+strconv.Itoa(next), r.stamp(nil, r.now()))
		}
		lock.Unlock()
		r.check(publisher.send(out))
	}
	for _, c := range conns {
		r.serve(c, func(c *conn, ev *event) { r.arrived(ev.body) }, func(c *conn, n int) {
			r.count.Add(int64(n))
			send(n)
		})
	}
	go send(r.window)
	return nil
}

// groups subscribes each connection to one channel with the given number of members, and publishes to the channels in
// turn at rate per second. Every delivery is timed. Each connection is read from at once, because opening many takes
// longer than the server waits for a pong.
func (r *run) groups(members int) error {
	serve, err := r.crowd(func(_ *conn, ev *event) { r.arrived(ev.body) })
	if err != nil {
		return err
	}
	// time.Sleep is up to a millisecond late, which counts as latency, but sleepExactly would block the crowd's only
	// thread.
	r.sleep = time.Sleep
	conns, publisher, err := r.audience(func(c *conn) error {
		if err := c.ask(c.speak.subscribe(nil, r.channel+strconv.Itoa(c.number/members))); err != nil {
			return err
		}
		return serve(c)
	})
	if err != nil {
		return err
	}
	channels := (len(conns) + members - 1) / members
	go r.paced(func(i int, intended time.Duration) {
		r.sent.Add(1)
		channel := r.channel + strconv.Itoa(i%channels)
		r.check(publisher.send(publisher.speak.publish(nil, channel, r.stamp(nil, intended))))
	})
	return nil
}

// A storer is a dialect whose publications can be acknowledged when they are stored.
type storer interface {
	store(dst []byte, channel string, seq uint32, body []byte) []byte
}

// store keeps window unacknowledged publications in flight over all publishers, or sends rate per second. The
// publishers share the channels. Latency is the time until a publication is stored and acknowledged.
func (r *run) store(channels int) error {
	publishers, err := r.openGated(r.connections, "", subscribeToReplies)
	if err != nil {
		return err
	}
	window := max(1, r.window/len(publishers))
	for _, c := range publishers {
		speak, able := c.speak.(storer)
		if !able {
			return fmt.Errorf("this dialect has no answered publications")
		}
		channel := r.channel + "." + strconv.Itoa(c.number%channels)
		seq := uint32(1)
		// Acknowledgements arrive in order, so each belongs to the oldest waiting publication.
		waiting := make(chan time.Duration, max(window, 1<<16))
		publish := func(out []byte, at time.Duration) []byte {
			seq++
			waiting <- at
			r.sent.Add(1)
			return speak.store(out, channel, seq, r.stamp(nil, at))
		}
		r.serve(c, func(c *conn, ev *event) {
			if ev.kind == response {
				r.latency.add(int64(r.now() - <-waiting))
				if r.rate == 0 {
					c.out = publish(c.out, r.now())
				}
			}
		}, r.counted)
		if r.rate > 0 {
			number := c.number
			go r.paced(func(i int, intended time.Duration) {
				if i%len(publishers) == number {
					r.check(c.send(publish(nil, intended)))
				}
			})
			continue
		}
		var first []byte
		for range window {
			first = publish(first, r.now())
		}
		r.start(c, first)
	}
	return nil
}

func fatal(err error) {
	fmt.Fprintln(os.Stderr, "load:", err)
	os.Exit(1)
}
