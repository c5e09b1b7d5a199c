package relay_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"relay.invalid/relay"
)

func TestRetriesAndDeadLetters(t *testing.T) {
	ctx, queue := begin(t), unique("jobs.")
	c := connect(t, shared.stream)
	first := ok(c.Enqueue(ctx, queue, "work", relay.Named("resize"), relay.IdempotencyKey("k")))(t)
	second := ok(c.Enqueue(ctx, queue, "work", relay.Named("resize"), relay.IdempotencyKey("k")))(t)
	equal(t, second.Repeated && second.Offset == first.Offset, true)

	onDelivery, deliveries := collect[*relay.Delivery]()
	failure := errors.New("broken")
	outcomes := []error{failure, relay.RetryAfter(time.Millisecond, failure), relay.Permanent(failure), nil}
	consumer := ok(c.Consume(ctx, queue, func(_ context.Context, d *relay.Delivery) (err error) {
		err, outcomes = outcomes[0], outcomes[1:]
		onDelivery(d)
		return err
	}))(t)
	for i := 1; i <= 3; i++ {
		equal(t, receive(t, deliveries).Deliveries, i)
	}
	eventually(t, func() bool { return ok(c.QueueInfo(ctx, queue))(t).Dead == 1 })
	dead := ok(c.DeadLetters(ctx, queue, 0))(t)[0]
	equal(t, []string{dead.Name, text(dead.Message), dead.Reason}, []string{"resize", "work", "broken"})
	equal(t, ok(c.Requeue(ctx, queue))(t), 1)
	equal(t, receive(t, deliveries).Deliveries, 1)
	eventually(t, func() bool { return ok(c.QueueInfo(ctx, queue))(t).Waiting == 0 })

	check(t, consumer.Stop(ctx))
	check(t, c.PauseQueue(ctx, queue))
	info := ok(c.QueueInfo(ctx, queue))(t)
	equal(t, info.Paused && info.Consumers == 0, true)
	check(t, c.ResumeQueue(ctx, queue))
	ok(c.Enqueue(ctx, queue, nil, relay.DeliverAt(time.Now().Add(time.Hour)), relay.Priority(0)))(t)
	equal(t, ok(c.PurgeQueue(ctx, queue))(t), 1)
}

func TestCloseCountsARunningJob(t *testing.T) {
	equal(t, isRetriedAfter(t, (*relay.Client).Close), false)
}

func TestCloseAndReleaseDoesNotCountARunningJob(t *testing.T) {
	equal(t, isRetriedAfter(t, (*relay.Client).CloseAndRelease), true)
}

// isRetriedAfter reports whether a job that has only one attempt is delivered again, or else becomes a dead letter.
func isRetriedAfter(t *testing.T, closeClient func(*relay.Client)) bool {
	ctx, queue := begin(t), unique("once.")
	c, successor := connect(t, shared.stream), connect(t, shared.stream)
	onDelivery, deliveries := collect[*relay.Delivery]()
	handler := func(ctx context.Context, d *relay.Delivery) error {
		onDelivery(d)
		<-ctx.Done()
		return ctx.Err()
	}
	consumer := ok(c.Consume(ctx, queue, handler))(t)
	ok(c.Enqueue(ctx, queue, nil))(t)
	receive(t, deliveries)
	check(t, consumer.Stop(ctx))
	closeClient(c)
	ok(successor.Consume(ctx, queue, handler))(t)
	eventually(t, func() bool { return len(deliveries) > 0 || ok(successor.QueueInfo(ctx, queue))(t).Dead == 1 })
	return len(deliveries) > 0
}

func TestRefusedDelayFallsBackToTheBackoff(t *testing.T) {
	ctx, queue := begin(t), unique("jobs.")
	c := connect(t, shared.stream)
	onDelivery, deliveries := collect[*relay.Delivery]()
	ok(c.Consume(ctx, queue, func(_ context.Context, d *relay.Delivery) error {
		onDelivery(d)
		if d.Deliveries > 1 {
			return nil
		}
		return relay.RetryAfter(100*365*24*time.Hour, nil)
	}))(t)
	ok(c.Enqueue(ctx, queue, nil))(t)
	receive(t, deliveries)
	equal(t, receive(t, deliveries).Deliveries, 2)
}

func TestLeasesAreRenewed(t *testing.T) {
	ctx, queue := begin(t), unique("jobs.")
	c, rival := connect(t, shared.stream), connect(t, shared.stream)
	const lease = 2 * time.Second
	onDelivery, deliveries := collect[*relay.Delivery]()
	handler := func(ctx context.Context, d *relay.Delivery) error {
		onDelivery(d)
		time.Sleep(lease * 3 / 2)
		return ctx.Err()
	}
	consumer := ok(c.Consume(ctx, queue, handler, relay.Lease(lease), relay.Concurrency(2)))(t)
	for range 2 {
		ok(c.Enqueue(ctx, queue, nil))(t)
		receive(t, deliveries)
	}
	check(t, consumer.Stop(ctx))
	ok(rival.Consume(ctx, queue, handler))(t)
	eventually(t, func() bool { return ok(c.QueueInfo(ctx, queue))(t).Waiting == 0 })
	equal(t, len(deliveries), 0)
}
