package relay

import (
	"slices"
	"time"
)

const (
	throttleBurst = 100 * time.Millisecond // as on the server, this long a time's events may come at once
	maxDelayed    = 1000
)

// throttle applies [MaxRate] in the client, when the server sends more events for an overlapping subscription.
type throttle struct {
	next    time.Time
	delayed []*wireFrame // the newest event of each channel and conflation key, if the subscription wants the latest
}

// isWithinRateLocked reports whether the subscription gets the event now. If it wants the latest, it may get it later.
// isShared says whether other subscriptions match the event too.
func (s *Subscription) isWithinRateLocked(f *wireFrame, isShared bool) bool {
	t := &s.throttle
	if s.opts.MaxRate == 0 || f.Flags&flagRetained != 0 || (!isShared && len(t.delayed) == 0) {
		return true
	}
	if !s.matchesTags(f) {
		return false // It must not use up a turn.
	}
	if len(t.delayed) == 0 && time.Until(t.next) <= throttleBurst {
		s.takeTurnLocked()
		return true
	}
	if s.opts.Latest {
		s.delayLocked(f)
	}
	return false
}

func (s *Subscription) takeTurnLocked() {
	t := &s.throttle
	if now := time.Now(); now.After(t.next) {
		t.next = now
	}
	// With a tiny rate, the exact interval would overflow a Duration.
	t.next = t.next.Add(time.Duration(min(1/s.opts.MaxRate, 1e9) * float64(time.Second)))
}

func (s *Subscription) delayLocked(f *wireFrame) {
	t := &s.throttle
	if len(t.delayed) == 0 {
		time.AfterFunc(time.Until(t.next), s.deliverDelayed)
	}
	replaced := slices.IndexFunc(t.delayed, func(other *wireFrame) bool {
		return other.Name == f.Name && other.Text(fieldConflationKey) == f.Text(fieldConflationKey)
	})
	if replaced >= 0 {
		t.delayed[replaced] = f
		return
	}
	t.delayed = append(t.delayed, f)
	if len(t.delayed) > maxDelayed {
		t.delayed = slices.Delete(t.delayed, 0, 1)
	}
}

func (s *Subscription) deliverDelayed() {
	s.client.mu.Lock()
	defer s.client.mu.Unlock()
	if s.ctx.Err() != nil {
		return
	}
	t := &s.throttle
	f := t.delayed[0]
	t.delayed = slices.Delete(t.delayed, 0, 1)
	s.takeTurnLocked()
	s.offerLocked(item{message: f}, len(f.Body))
	if len(t.delayed) > 0 {
		time.AfterFunc(time.Until(t.next), s.deliverDelayed)
	}
}
