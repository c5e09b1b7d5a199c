package relay

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"
)

const (
	// maxFinished is how many acknowledged messages a consumer remembers, in case the server missed the ack.
	maxFinished    = 1000
	maxReasonRunes = 200
)

// Delivery is a message from a queue.
type Delivery struct {
	*Message
	// Deliveries is 1 the first time that the message is delivered.
	Deliveries int
}

// DeliveryHandler processes a queue message. Returning nil acknowledges it. After an error, the queue delivers it
// again with a backoff; [RetryAfter] and [Permanent] change that.
//
// The client renews the message's lease while the handler runs. ctx is done when the client closes, when the server
// reports that the lease is lost, or after [HandlerTimeout].
type DeliveryHandler func(ctx context.Context, delivery *Delivery) error

type nackBody struct {
	DelayMS  uint64 `json:"delay_ms,omitempty"`
	Dead     bool   `json:"dead,omitempty"`
	Released bool   `json:"released,omitempty"`
	Shutdown bool   `json:"shutdown,omitempty"`
	Reason   string `json:"reason,omitempty"`
}

type nackError struct {
	error
	body nackBody
}

func (e *nackError) Unwrap() error { return e.error }

// RetryAfter wraps the error of a [DeliveryHandler], so that the message is delivered again after the given delay.
func RetryAfter(delay time.Duration, err error) error {
	return &nackError{orFailed(err), nackBody{DelayMS: millis(delay)}}
}

// Permanent wraps the error of a [DeliveryHandler], so that the message becomes a dead letter at once.
func Permanent(err error) error { return &nackError{orFailed(err), nackBody{Dead: true}} }

func orFailed(err error) error {
	if err == nil {
		return errors.New("the handler rejected the message")
	}
	return err
}

// ConsumeOption configures a consumer.
type ConsumeOption func(*consumeOptions)

type consumeOptions struct {
	concurrency    int
	lease, timeout time.Duration
}

// Concurrency sets how many messages the consumer processes at once. The default is 1.
func Concurrency(n int) ConsumeOption { return func(o *consumeOptions) { o.concurrency = n } }

// Lease sets how long the server waits for an unresponsive consumer before it delivers a message again. By default
// the queue's setting applies.
func Lease(d time.Duration) ConsumeOption { return func(o *consumeOptions) { o.lease = d } }

// HandlerTimeout limits the time for one message. After it, the handler's context is done and the lease is no longer
// renewed. The default is one hour.
func HandlerTimeout(d time.Duration) ConsumeOption { return func(o *consumeOptions) { o.timeout = d } }

// jobKey identifies a queue message. The offset alone would not, because offsets restart if a server loses its data.
type jobKey struct{ offset, acceptedAt uint64 }

// job is a message that has been delivered but not settled.
type job struct {
	jobKey
	frame      *wireFrame
	generation int       // the session that holds the lease, guarded by Client.mu
	deadline   time.Time // when its handler reaches HandlerTimeout
}

// Consumer processes the messages of a queue.
type Consumer struct {
	*interest
	opts    consumeOptions
	handler DeliveryHandler

	// The fields below are guarded by Client.mu.
	jobs     map[jobKey]*job
	waiting  []*job // beyond the concurrency, because handlers from a previous session are still running
	running  int
	finished []jobKey
}

// Consume calls handler for the messages of a queue, each in its own goroutine. Delivery is at least once.
func (c *Client) Consume(
	ctx context.Context, queue string, handler DeliveryHandler, opts ...ConsumeOption,
) (*Consumer, error) {
	q := &Consumer{opts: consumeOptions{concurrency: 1, timeout: time.Hour}, handler: handler, jobs: map[jobKey]*job{}}
	for _, opt := range opts {
		opt(&q.opts)
	}
	if handler == nil || q.opts.concurrency <= 0 || q.opts.timeout <= 0 {
		return nil, errors.New("relay: Consume needs a handler, and a positive Concurrency and HandlerTimeout")
	}
	q.interest = c.newInterest(q, kindUnconsume, queue)
	if err := q.establish(ctx, func() { c.consumers[queue] = q }); err != nil {
		return nil, err
	}
	return q, nil
}

// Stop ends the deliveries. Handlers that are already running continue, and their messages are still settled.
func (q *Consumer) Stop(ctx context.Context) error { return q.leave(ctx) }

func (q *Consumer) joinFrame() *wireFrame {
	f := &wireFrame{Kind: kindConsume, Name: q.name}
	f.SetUint(fieldCredits, uint64(q.opts.concurrency))
	if q.opts.lease > 0 {
		f.SetUint(fieldLeaseMS, millis(q.opts.lease))
	}
	return f
}

func (q *Consumer) joined(*wireFrame) error { return nil }
func (q *Consumer) recovers(error) bool     { return false }

func (q *Consumer) ended(error) {
	delete(q.client.consumers, q.name)
	for _, j := range q.waiting {
		if j.generation == q.client.session.generation {
			q.client.releaseLocked(q.name, j.offset)
		}
	}
	q.waiting = nil
}

func (c *Client) deliveryLocked(f *wireFrame) {
	queue, key := f.Text(fieldQueue), jobKey{f.Uint(fieldOffset), f.Uint(fieldAcceptedAt)}
	q := c.consumers[queue]
	switch {
	case q != nil && q.jobs[key] != nil:
		// The work in progress settles this delivery too.
		q.jobs[key].generation = c.session.generation
	case q == nil || q.leaving:
		c.releaseLocked(queue, key.offset)
	case slices.Contains(q.finished, key):
		c.settleLocked(&wireFrame{Kind: kindAck, Name: queue}, key.offset)
	default:
		j := &job{jobKey: key, frame: f, generation: c.session.generation}
		q.jobs[key] = j
		q.waiting = append(q.waiting, j)
		q.startLocked()
	}
}

// startLocked starts the waiting jobs for which there is room, and forgets those of earlier sessions.
func (q *Consumer) startLocked() {
	c := q.client
	for len(q.waiting) > 0 {
		j := q.waiting[0]
		if j.generation != c.session.generation {
			delete(q.jobs, j.jobKey)
		} else if q.running < q.opts.concurrency {
			q.running++
			j.deadline = time.Now().Add(q.opts.timeout)
			c.runningJobs = append(c.runningJobs, j)
			c.workLocked(func() { q.process(j) })
		} else {
			return
		}
		shift(&q.waiting)
	}
}

func (q *Consumer) process(j *job) {
	c := q.client
	ctx, cancel := context.WithDeadline(c.ctx, j.deadline)
	if lease := fromMillis(j.frame.Uint(fieldLeaseMS)); lease > 0 {
		go q.renew(ctx, cancel, j, lease/3)
	}
	err := q.handler(ctx, &Delivery{newMessage(j.frame), int(j.frame.Uint(fieldDeliveries))})
	cancel()
	settlement := &wireFrame{Kind: kindAck, Name: q.name}
	if err != nil {
		nack := &nackError{}
		errors.As(err, &nack)
		body := nack.body
		body.Reason = fmt.Sprintf("%.*s", maxReasonRunes, err.Error())
		settlement = jsonFrame(kindNack, q.name, body)
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	delete(q.jobs, j.jobKey)
	if err == nil {
		if q.finished = append(q.finished, j.jobKey); len(q.finished) > maxFinished {
			shift(&q.finished)
		}
	}
	if j.generation == c.session.generation {
		c.settleLocked(settlement, j.offset)
	}
	q.running--
	c.runningJobs = slices.DeleteFunc(c.runningJobs, func(other *job) bool { return other == j })
	q.startLocked()
}

// renew extends a job's lease at each interval until ctx is done. It calls lost if the server has reassigned the job.
func (q *Consumer) renew(ctx context.Context, lost func(), j *job, interval time.Duration) {
	c := q.client
	pending := false // guarded by c.mu
	renewed := func(reply *wireFrame, err error) {
		pending = false
		var body struct {
			Missing []uint64 `json:"missing"`
		}
		if err == nil {
			err = readBody(reply, &body)
		}
		if len(body.Missing) > 0 {
			lost()
		} else if err != nil && !isTemporary(err) {
			c.report(fmt.Errorf("cannot renew message %d of queue %q: %w", j.offset, q.name, err))
		}
	}
	for sleep(ctx, interval) {
		c.mu.Lock()
		if !pending && j.generation == c.session.generation {
			pending = true
			f := &wireFrame{Kind: kindRenew, Name: q.name}
			f.SetUint(fieldOffset, j.offset)
			c.sendInternalLocked(f, renewed)
		}
		c.mu.Unlock()
	}
}

// closingFramesLocked returns the frames that precede the goodbye: the unsent acks and nacks, and for each consumer the
// messages that its handlers have. The server takes back the others, which may be in flight, without counting them.
func (c *Client) closingFramesLocked() (frames []*wireFrame) {
	for _, o := range c.outbox.queue {
		if o.frame.Kind == kindAck || o.frame.Kind == kindNack {
			frames = append(frames, o.frame)
		}
	}
	for name, q := range c.consumers {
		keep := []uint64{}
		for _, j := range q.jobs {
			if !slices.Contains(q.waiting, j) {
				keep = append(keep, j.offset)
			}
		}
		frames = append(frames, jsonFrame(kindUnconsume, name, map[string][]uint64{"keep": keep}))
	}
	return frames
}

// releaseFramesLocked returns the frames that give back the messages whose handlers an orderly close interrupts, without
// counting them. Each goes to the front of its queue, so the latest comes first.
func (c *Client) releaseFramesLocked() (frames []*wireFrame) {
	for _, j := range slices.Backward(c.runningJobs) {
		if j.generation == c.session.generation && time.Now().Before(j.deadline) {
			f := jsonFrame(kindNack, j.frame.Text(fieldQueue), nackBody{Released: true, Shutdown: true})
			f.SetUint(fieldOffset, j.offset)
			frames = append(frames, f)
		}
	}
	return frames
}

// releaseLocked returns a message to its queue without counting the delivery.
func (c *Client) releaseLocked(queue string, offset uint64) {
	c.settleLocked(jsonFrame(kindNack, queue, nackBody{Released: true}), offset)
}

// settleLocked sends an ack or nack. It asks for a response so that Drain can wait until the result is stored.
func (c *Client) settleLocked(f *wireFrame, offset uint64) {
	f.SetUint(fieldOffset, offset)
	c.sendInternalLocked(f, func(_ *wireFrame, err error) {
		if f.Kind == kindNack && len(f.Body) > 0 && errors.Is(err, ErrBadBody) {
			// The queue has refused the delay. Its backoff applies instead, or the message would keep its credit.
			c.settleLocked(&wireFrame{Kind: kindNack, Name: f.Name}, offset)
		}
		if err != nil && !errors.Is(err, errSessionLost) {
			c.report(fmt.Errorf("cannot settle message %d of queue %q: %w", offset, f.Name, err))
		}
	})
}
