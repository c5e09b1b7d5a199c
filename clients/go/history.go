package relay

import (
	"cmp"
	"context"
	"iter"
	"time"
)

const defaultHistoryLimit = 100

// HistoryQuery selects publications from a channel's history. The zero value selects all, oldest first.
type HistoryQuery struct {
	// After and Before are exclusive bounds for the offsets. 0 means no bound.
	After, Before uint64
	// Since selects the publications that were accepted at or after this time.
	Since time.Time
	// Tags selects the publications that have all of these tags.
	Tags map[string]string
	// Backwards starts with the newest publication.
	Backwards bool
	// Limit is the size of a page, 100 by default. The server may return fewer.
	Limit int
	// Epoch, if it is set, makes the request fail with [ErrGone] unless the history still has this epoch.
	Epoch string
	// OnStale, if it is set, is called for each page that is [HistoryPage.Stale], before its messages are returned.
	// It tells a caller of [Client.HistoryAll] that recent messages may be missing.
	OnStale func()
}

// HistoryPage is one page of a channel's history.
type HistoryPage struct {
	Messages []*Message
	Epoch    string
	// First is the oldest stored offset, and Last is the highest that was ever assigned.
	First, Last uint64
	// Stale is true if a cluster node could not confirm that its copy is up to date, so recent messages may be missing.
	Stale bool
	// Next is the query for the following page, or nil if this is the last.
	Next *HistoryQuery
}

type historyRequest struct {
	After     uint64            `json:"after,omitempty"`
	Before    uint64            `json:"before,omitempty"`
	SinceTime uint64            `json:"since_time,omitempty"`
	Tags      map[string]string `json:"tags,omitempty"`
	Backwards bool              `json:"backwards,omitempty"`
	Limit     int               `json:"limit"`
	Epoch     string            `json:"epoch,omitempty"`
}

type historyEnd struct {
	Epoch string `json:"epoch"`
	First uint64 `json:"first"`
	Last  uint64 `json:"last"`
	Next  uint64 `json:"next"`
	Stale bool   `json:"stale"`
}

// History reads one page of a channel's history. It fails with [ErrUnsupported] if the channel has none.
func (c *Client) History(ctx context.Context, channel string, q HistoryQuery) (*HistoryPage, error) {
	request := historyRequest{
		q.After, q.Before, toUnixMilli(q.Since), q.Tags, q.Backwards, cmp.Or(q.Limit, defaultHistoryLimit), q.Epoch,
	}
	var end historyEnd
	frames, err := c.query(ctx, jsonFrame(kindHistory, channel, request), &end)
	if err != nil {
		return nil, err
	}
	if q.Epoch != "" && q.Epoch != end.Epoch && len(frames) == 0 {
		return nil, rejection(ErrGone, "the history of %q has been reset; read it again without an epoch", channel)
	}
	if end.Stale && q.OnStale != nil {
		q.OnStale()
	}
	page := &HistoryPage{Epoch: end.Epoch, First: end.First, Last: end.Last, Stale: end.Stale}
	for _, f := range frames {
		page.Messages = append(page.Messages, newMessage(f))
	}
	if end.Next != 0 {
		if q.Backwards {
			q.Before = end.Next
		} else {
			q.After = end.Next
		}
		q.Epoch = end.Epoch
		page.Next = &q
	}
	return page, nil
}

// HistoryAll iterates over all the publications that q selects, reading pages as needed. An error ends the iteration.
func (c *Client) HistoryAll(ctx context.Context, channel string, q HistoryQuery) iter.Seq2[*Message, error] {
	return func(yield func(*Message, error) bool) {
		for next := &q; next != nil; {
			page, err := c.History(ctx, channel, *next)
			if err != nil {
				yield(nil, err)
				return
			}
			for _, m := range page.Messages {
				if !yield(m, nil) {
					return
				}
			}
			next = page.Next
		}
	}
}
