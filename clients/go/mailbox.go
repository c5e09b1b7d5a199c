package relay

import (
	"context"
	"sync"
	"time"
)

// mailbox is a bounded queue from the connection to one application goroutine. Adding to it never blocks.
type mailbox[T any] struct {
	maxItems, maxBytes int
	signal             chan struct{}

	mu      sync.Mutex
	entries []mailboxEntry[T]
	bytes   int
	err     error
}

type mailboxEntry[T any] struct {
	item T
	size int
}

func newMailbox[T any](maxItems, maxBytes int) *mailbox[T] {
	return &mailbox[T]{maxItems: maxItems, maxBytes: maxBytes, signal: make(chan struct{}, 1)}
}

// offer adds an item, or returns false if the mailbox is full. An empty mailbox accepts an item of any size.
func (m *mailbox[T]) offer(item T, size int) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if len(m.entries) > 0 && (len(m.entries) >= m.maxItems || m.bytes+size > m.maxBytes) {
		return false
	}
	m.add(item, size)
	return true
}

// force adds an item regardless of the limits. The caller must bound the number of such items.
func (m *mailbox[T]) force(item T) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.add(item, 0)
}

func (m *mailbox[T]) add(item T, size int) {
	if m.err == nil {
		m.entries = append(m.entries, mailboxEntry[T]{item, size})
		m.bytes += size
		notify(m.signal)
	}
}

// close makes take return err once the remaining items have been taken. Only the first error is kept.
func (m *mailbox[T]) close(err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.err == nil {
		m.err = err
	}
	notify(m.signal)
}

// take waits for the next item. If idle is positive and that much time passes first, it returns the zero value.
func (m *mailbox[T]) take(ctx context.Context, idle time.Duration) (item T, err error) {
	var timeout <-chan time.Time
	for {
		m.mu.Lock()
		if len(m.entries) > 0 {
			entry := shift(&m.entries)
			m.bytes -= entry.size
			m.mu.Unlock()
			return entry.item, nil
		}
		err = m.err
		m.mu.Unlock()
		if err != nil {
			return item, err
		}
		if timeout == nil && idle > 0 {
			timeout = time.After(idle)
		}
		select {
		case <-m.signal:
		case <-timeout:
			return item, nil
		case <-ctx.Done():
			return item, ctx.Err()
		}
	}
}

// shift removes and returns the first element, without leaving a reference to it in the backing array.
func shift[T any](s *[]T) T {
	var zero T
	first := (*s)[0]
	(*s)[0] = zero
	*s = (*s)[1:]
	return first
}

// notify wakes the goroutine that waits on a channel with a buffer of one.
func notify(signal chan struct{}) {
	select {
	case signal <- struct{}{}:
	default:
	}
}

// sleep waits for d, and returns false if ctx is done first.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
		return ctx.Err() == nil
	case <-ctx.Done():
		return false
	}
}
