package relay

import (
	"log/slog"
	"strings"
)

// foreignWildcards are the endings with which NATS, MQTT and Redis subscribe to many channels. In relay, they are
// ordinary characters.
var foreignWildcards = []string{".>", "/#", ":*"}

// warnOfMistakes logs what makes a new subscription receive less than the program probably expects.
func (s *Subscription) warnOfMistakes() {
	for _, ending := range foreignWildcards {
		if strings.HasSuffix(s.name, ending) {
			s.client.warnOnce(ending, s.name, `"`+ending+`" is not a wildcard, so the subscription takes it literally; `+
				"separate a name's segments with dots, and match one with * or all the rest with **, as in orders.**")
		}
	}
	wantsWholeHistory := s.opts.Since != nil && *s.opts.Since == Position{}
	if wantsWholeHistory && !s.recovered && s.opts.onGap == nil {
		s.client.warnOnce("since", s.name, "Since(Position{}) replays nothing, because the history is not available "+
			"from the first event; use Last for the events that are still stored, or keep more with history in the "+
			"channel's rule")
	}
}

// warnOnce logs the first warning of each kind. It bypasses OnError, whose callback may take any error for a failure.
func (c *Client) warnOnce(kind, channel, text string) {
	if _, isRepeated := c.warned.LoadOrStore(kind, true); !isRepeated {
		slog.Warn("relay: "+text, "channel", channel)
	}
}
