package relay

import (
	"context"
)

// Inbox is the name of the user's private queue, which holds [Durable] pushes.
const Inbox = "$inbox"

// Enqueue adds a value to a queue, and waits until the server has stored it.
func (c *Client) Enqueue(ctx context.Context, queue string, value any, opts ...MessageOption) (Receipt, error) {
	target := func(o *outgoing) { o.frame.SetText(fieldQueue, queue) }
	return c.post(ctx, kindPush, queue, value, append([]MessageOption{target}, opts...))
}

// QueueInfo describes the state of a queue.
type QueueInfo struct {
	// Waiting includes the messages that are leased to consumers or waiting for a retry.
	Waiting   int   `json:"waiting"`
	Leased    int   `json:"leased"`
	Retrying  int   `json:"retrying"`
	Dead      int   `json:"dead"`
	Consumers int   `json:"consumers"`
	Bytes     int64 `json:"bytes"`
	Paused    bool  `json:"paused"`
}

// DeadLetter is a message that a queue has given up on.
type DeadLetter struct {
	*Message
	Deliveries int
	Reason     string
}

type queueRequest struct {
	Op      string   `json:"op"`
	After   uint64   `json:"after,omitempty"`
	Offsets []uint64 `json:"offsets,omitempty"`
}

func (c *Client) manageQueue(ctx context.Context, queue string, request queueRequest, body any) error {
	reply, err := c.roundTrip(ctx, &outgoing{frame: jsonFrame(kindQueue, queue, request)})
	if err != nil {
		return err
	}
	return readBody(reply, body)
}

// QueueInfo returns the state of a queue. Like the other methods that manage queues, it needs the manage permission.
func (c *Client) QueueInfo(ctx context.Context, queue string) (info QueueInfo, err error) {
	err = c.manageQueue(ctx, queue, queueRequest{Op: "info"}, &info)
	return info, err
}

// PauseQueue stops a queue's deliveries.
func (c *Client) PauseQueue(ctx context.Context, queue string) error {
	return c.manageQueue(ctx, queue, queueRequest{Op: "pause"}, &struct{}{})
}

// ResumeQueue restarts the deliveries of a paused queue.
func (c *Client) ResumeQueue(ctx context.Context, queue string) error {
	return c.manageQueue(ctx, queue, queueRequest{Op: "resume"}, &struct{}{})
}

// PurgeQueue deletes all waiting messages, including leased ones, and returns their number.
func (c *Client) PurgeQueue(ctx context.Context, queue string) (int, error) {
	var body struct {
		Removed int `json:"removed"`
	}
	err := c.manageQueue(ctx, queue, queueRequest{Op: "purge"}, &body)
	return body.Removed, err
}

// DeadLetters returns a page of the dead letters whose offsets are above after. It is empty if there are no more.
func (c *Client) DeadLetters(ctx context.Context, queue string, after uint64) ([]DeadLetter, error) {
	var body struct {
		Messages []struct {
			Offset     uint64 `json:"offset"`
			Name       string `json:"name"`
			Codec      Codec  `json:"codec"`
			Data       []byte `json:"data"`
			AcceptedAt int64  `json:"accepted_at"`
			FromUser   string `json:"from_user"`
			Deliveries int    `json:"deliveries"`
			Reason     string `json:"reason"`
		} `json:"messages"`
	}
	if err := c.manageQueue(ctx, queue, queueRequest{Op: "dead", After: after}, &body); err != nil {
		return nil, err
	}
	var letters []DeadLetter
	for _, m := range body.Messages {
		letters = append(letters, DeadLetter{&Message{
			Name: m.Name, Payload: Payload{m.Codec, m.Data}, Offset: m.Offset,
			From: Sender{User: m.FromUser}, Time: fromUnixMilli(m.AcceptedAt),
		}, m.Deliveries, m.Reason})
	}
	return letters, nil
}

// Requeue redelivers the dead letters with these offsets, or all of them if none are given. It returns their number.
func (c *Client) Requeue(ctx context.Context, queue string, offsets ...uint64) (int, error) {
	var body struct {
		Requeued int `json:"requeued"`
	}
	err := c.manageQueue(ctx, queue, queueRequest{Op: "requeue", Offsets: offsets}, &body)
	return body.Requeued, err
}
