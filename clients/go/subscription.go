package relay

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"sync/atomic"
	"time"
)

const (
	defaultBufferMessages  = 65536
	defaultBufferBytes     = 64 << 20
	overflowReportInterval = time.Minute
)

// SubscribeOption configures a subscription.
type SubscribeOption func(*subscribeOptions)

// subscribeOptions holds the options of a subscription. Its exported fields are the body of the subscribe request.
type subscribeOptions struct {
	Presence  bool              `json:"presence,omitempty"`
	Updates   bool              `json:"updates,omitempty"`
	Role      string            `json:"role,omitempty"`
	Info      json.RawMessage   `json:"info,omitempty"`
	Since     *Position         `json:"since,omitempty"`
	Last      int               `json:"last,omitempty"`
	SinceTime uint64            `json:"since_time,omitempty"`
	Retained  bool              `json:"retained,omitempty"`
	Tags      map[string]string `json:"tags,omitempty"`
	MaxRate   float64           `json:"max_rate,omitempty"`
	Latest    bool              `json:"latest,omitempty"`
	SkipOwn   bool              `json:"skip_own,omitempty"`
	Token     string            `json:"token,omitempty"`

	tokenSource           TokenSource
	onPresence            func(PresenceEvent)
	patternMembers        bool
	onGap                 func(channel string)
	maxMessages, maxBytes int
	err                   error
}

// Since starts the subscription with the publications after a position. The zero Position replays every publication of
// the channel, but none if the first is no longer stored. [Last] replays those that are.
func Since(position Position) SubscribeOption {
	return func(o *subscribeOptions) { o.Since = &position }
}

// Last starts the subscription with the newest n publications.
func Last(n int) SubscribeOption { return func(o *subscribeOptions) { o.Last = n } }

// SinceTime starts the subscription with the publications that were accepted at or after t.
func SinceTime(t time.Time) SubscribeOption {
	return func(o *subscribeOptions) { o.SinceTime = toUnixMilli(t) }
}

// WithRetained starts the subscription with the last value (retained message) of each matching channel. A new session
// gets the last values again, unless the subscription names a channel with a history, and recovers its missed events.
func WithRetained() SubscribeOption { return func(o *subscribeOptions) { o.Retained = true } }

// MatchTags selects the publications that have all of these tags.
func MatchTags(tags map[string]string) SubscribeOption {
	return func(o *subscribeOptions) { o.Tags = maps.Clone(tags) }
}

// SkipOwn omits the publications of this client, and of others with the same user and device.
func SkipOwn() SubscribeOption { return func(o *subscribeOptions) { o.SkipOwn = true } }

// MaxRate limits the events per second. The server drops the rest, except that with latest it delays the newest one
// of each [Conflate] key. Such a subscription does not recover missed events.
func MaxRate(perSecond float64, latest bool) SubscribeOption {
	return func(o *subscribeOptions) {
		o.MaxRate, o.Latest = perSecond, latest
		if !(perSecond > 0) || math.IsInf(perSecond, 0) {
			o.err = errors.New("relay: MaxRate needs a positive, finite rate")
		}
	}
}

// AsMember sets the role, and the value encoded as JSON, that the channel's presence shows for this client.
func AsMember(role string, info any) SubscribeOption {
	return func(o *subscribeOptions) {
		o.Role = role
		if info != nil {
			var err error
			if o.Info, err = json.Marshal(info); err != nil {
				o.err = rejection(ErrBadBody, "cannot encode the member's info as JSON: %v", err)
			}
		}
	}
}

// OnPresence sets a callback for changes in presence. Like that of [OnGap], it runs in order with the events: in the
// handler's goroutine, or inside [Subscription.Next].
func OnPresence(callback func(PresenceEvent)) SubscribeOption {
	return func(o *subscribeOptions) { o.Presence, o.onPresence = callback != nil, callback }
}

// WithUpdates makes [OnPresence] also receive [Updated] events.
func WithUpdates() SubscribeOption { return func(o *subscribeOptions) { o.Updates = true } }

// WithPatternMembers makes the [OnPresence] of a pattern subscription also receive [Joined] and [Left] events for all
// matching channels, and [Updated] events if it has [WithUpdates].
func WithPatternMembers() SubscribeOption {
	return func(o *subscribeOptions) { o.patternMembers = true }
}

// OnGap sets a callback for missed events that cannot be recovered, because the channel's history has been trimmed,
// lost or denied. Reload the application's state there. By default, [OnError] receives [ErrGone].
//
// For a pattern, or a subscription without a history, the callback also receives the subscription's name whenever
// events may have been missed: in a new session, and when the server reports a gap or has dropped events.
func OnGap(callback func(channel string)) SubscribeOption {
	return func(o *subscribeOptions) { o.onGap = callback }
}

// SubscriptionToken authorizes the subscription with a fixed token. It ends with [ErrExpired] when that expires.
func SubscriptionToken(token string) SubscribeOption {
	return func(o *subscribeOptions) { o.Token = token }
}

// SubscriptionTokenFunc authorizes the subscription with tokens from source, and renews each before it expires.
func SubscriptionTokenFunc(source TokenSource) SubscribeOption {
	return func(o *subscribeOptions) { o.tokenSource = source }
}

// BufferLimits bounds the messages that are waiting for the application. The defaults are 65,536 and 64 MiB.
//
// Further messages are dropped, and [OnError] receives [ErrSlowConsumer]. If the channel has a history, they are
// fetched from there when the application catches up.
func BufferLimits(messages, bytes int) SubscribeOption {
	return func(o *subscribeOptions) {
		o.maxMessages, o.maxBytes = messages, bytes
		if messages <= 0 || bytes <= 0 {
			o.err = errors.New("relay: BufferLimits must be positive")
		}
	}
}

// subscribed is the body of the reply to a subscribe request.
type subscribed struct {
	Recovered bool         `json:"recovered"`
	Offset    uint64       `json:"offset"`
	Epoch     string       `json:"epoch"`
	Presence  []memberBody `json:"presence"`
	Count     int          `json:"count"`
	Online    bool         `json:"online"`

	PatternsSince uint64 `json:"patterns_since"`
	expiry
}

// item is an entry in a subscription's mailbox. At most one field is set. If none is, the subscription must check the
// history for missed events.
type item struct {
	message  *wireFrame
	presence *PresenceEvent
	isGap    bool // whether events may have been missed that no history can show
}

// Subscription receives the events of a channel or pattern, or pushes.
type Subscription struct {
	*interest
	opts       subscribeOptions // only Token and Info change, under Client.mu
	local      bool             // whether the server knows nothing of it
	hasHandler bool
	mailbox    *mailbox[item]
	tokenDue   chan struct{}
	dropped    atomic.Uint64
	discarding atomic.Bool
	checkDue   atomic.Bool // whether the mailbox holds a request to check the history
	gapDue     atomic.Bool // whether it holds a gap

	// The fields below are guarded by Client.mu, and start and recovered do not change once Subscribe has returned.
	overflowReported time.Time
	start            Position
	recovered        bool
	patternsSince    uint64 // replayed events from before this Unix time in ms are not for the client's patterns
	tokenGeneration  int    // the session in which it asked for its latest renewed token
	renewsOffline    bool   // whether a new token has had to wait for a connection, so that the old one may have expired
	// lastValues has the undelivered last value of each channel with a history. It is in the mailbox too.
	lastValues map[string]*wireFrame
	throttle   throttle

	reading chan struct{} // a lock for reader
	reader  reader
}

func (c *Client) newSubscription(name string, opts []SubscribeOption) *Subscription {
	s := &Subscription{
		opts:     subscribeOptions{maxMessages: defaultBufferMessages, maxBytes: defaultBufferBytes},
		tokenDue: make(chan struct{}, 1),
		reading:  make(chan struct{}, 1),

		lastValues: map[string]*wireFrame{},
	}
	for _, opt := range opts {
		opt(&s.opts)
	}
	s.interest = c.newInterest(s, kindUnsubscribe, name)
	s.mailbox = newMailbox[item](s.opts.maxMessages, s.opts.maxBytes)
	s.reader = reader{sub: s, cursors: map[string]*cursor{}}
	return s
}

// Subscribe subscribes to a channel or pattern, and calls handler for each event, one at a time and in order. The
// handler has its own goroutine, and may use the client.
//
// The name "$group.NAME.PATTERN" joins a shared subscription, and "$user.NAME" watches a user with [OnPresence]. A
// client can have one subscription per name; a second one fails with [ErrConflict].
func (c *Client) Subscribe(
	ctx context.Context, name string, handler func(*Message), opts ...SubscribeOption,
) (*Subscription, error) {
	s, err := c.SubscribeSync(ctx, name, opts...)
	if err != nil {
		return nil, err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	s.runHandlerLocked(handler)
	return s, nil
}

// SubscribeSync is like [Client.Subscribe], but the application reads the events with [Subscription.Next].
func (c *Client) SubscribeSync(ctx context.Context, name string, opts ...SubscribeOption) (*Subscription, error) {
	s := c.newSubscription(name, opts)
	err := s.opts.err
	if err == nil && s.opts.tokenSource != nil {
		s.opts.Token, err = s.opts.tokenSource.fetchFirst(ctx, c.opts.connectTimeout)
	}
	if err == nil {
		err = s.establish(ctx, func() {
			c.subscriptions.add(name, s)
			if s.opts.Token != "" {
				c.outbox.awaitsAccess = c.awaitsAccessLocked
			}
		})
	}
	if err != nil {
		return nil, err
	}
	s.warnOfMistakes()
	if s.start.Epoch != "" {
		s.reader.cursors[name] = &cursor{Position: s.start}
	}
	if s.opts.tokenSource != nil {
		go s.renewTokens()
	}
	return s, nil
}

// HandlePush calls handler, one at a time and in order, for the pushes to this client whose names match a name or
// pattern. It needs no request to the server.
func (c *Client) HandlePush(pattern string, handler func(*Message)) (*Subscription, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.ctx.Err() != nil {
		return nil, interrupted(c.Err(), false)
	}
	if c.pushRoutes.byName[pattern] != nil {
		return nil, rejection(ErrConflict, "this client already handles the pushes named %q", pattern)
	}
	s := c.listenLocked(pattern, handler)
	c.pushRoutes.add(pattern, s)
	return s, nil
}

// listenLocked creates a subscription that exists only in the client.
func (c *Client) listenLocked(name string, handler func(*Message)) *Subscription {
	s := c.newSubscription(name, nil)
	s.local, s.leaveKind = true, kindPush
	s.runHandlerLocked(handler)
	return s
}

func (c *Client) stopListenersLocked(reason error) {
	for _, s := range c.pushRoutes.byName {
		s.endLocked(reason)
	}
	if c.unhandled != nil {
		c.unhandled.endLocked(reason)
	}
}

func (s *Subscription) runHandlerLocked(handler func(*Message)) {
	s.hasHandler = true
	s.client.workLocked(func() {
		for {
			m, err := s.reader.next(context.Background())
			if err != nil {
				return
			}
			if handler != nil {
				handler(m)
			}
		}
	})
}

// Next waits for the next event of a subscription from [Client.SubscribeSync]. It returns the context's error if that
// is done first, which loses nothing. Once the subscription has ended, it returns the reason.
func (s *Subscription) Next(ctx context.Context) (*Message, error) {
	if s.hasHandler {
		return nil, errors.New("relay: Next cannot be used on a subscription with a handler; use SubscribeSync")
	}
	select {
	case s.reading <- struct{}{}:
		defer func() { <-s.reading }()
		return s.reader.next(ctx)
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// Start returns the position after which the subscription's events start, if the channel has a history.
func (s *Subscription) Start() Position { return s.start }

// Recovered reports whether the server had all the publications that [Since] or [SinceTime] asked for. If not, the
// subscription starts with new events. With [Last], it is true even if the history has fewer publications than that.
func (s *Subscription) Recovered() bool { return s.recovered }

// Dropped returns the number of messages that did not fit into the subscription's buffer.
func (s *Subscription) Dropped() uint64 { return s.dropped.Load() }

// Unsubscribe ends the subscription and discards its buffered messages. It does not wait for a running handler.
func (s *Subscription) Unsubscribe(ctx context.Context) error {
	s.discarding.Store(true)
	if !s.local {
		return s.leave(ctx)
	}
	s.client.mu.Lock()
	defer s.client.mu.Unlock()
	s.endLocked(ErrClosed)
	return nil
}

func (s *Subscription) joinFrame() *wireFrame {
	body := s.opts
	s.renewsOffline = s.renewsOffline || s.client.conn == nil
	if s.established {
		// From now on, the reader fetches whatever it misses from the history.
		body.Since, body.Last, body.SinceTime = nil, 0, 0
		recoversFromHistory := s.start.Epoch != "" && s.tracksPositions()
		body.Retained = body.Retained && !s.active && !recoversFromHistory
	}
	return jsonFrame(kindSubscribe, s.name, body)
}

func (s *Subscription) joined(reply *wireFrame) error {
	var body subscribed
	if err := readBody(reply, &body); err != nil {
		return err
	}
	if body.ExpiresInMS != nil && s.opts.tokenSource != nil {
		lifetime := fromMillis(*body.ExpiresInMS)
		s.afterLocked(lifetime-min(lifetime/3, time.Minute), func() { notify(s.tokenDue) })
	}
	s.renewsOffline = false
	s.client.wakeWriterLocked() // Publications may have waited for this token.
	if s.active {
		return nil // Only the token or the info has changed.
	}
	if s.established {
		s.requestCheckLocked()
		s.reportGapLocked()
	} else {
		s.start, s.recovered = Position{body.Offset, body.Epoch}, body.Recovered
		s.patternsSince = body.PatternsSince
	}
	if s.opts.Presence && !isPattern(s.name) {
		s.offerLocked(item{presence: initialPresence(s.name, &body)}, len(reply.Body))
	}
	return nil
}

func (s *Subscription) recovers(err error) bool {
	if s.opts.tokenSource == nil {
		return false
	}
	// A logout ends the session too, so asking again cannot improve on a token that was requested in this session.
	predatesSession := s.tokenGeneration != s.client.session.generation
	if !errors.Is(err, ErrExpired) && !(isLogout(err) && predatesSession) {
		return false
	}
	notify(s.tokenDue)
	return true
}

func (s *Subscription) ended(reason error) {
	if !s.local {
		s.client.subscriptions.remove(s.name)
	} else if s != s.client.unhandled {
		s.client.pushRoutes.remove(s.name)
	}
	s.mailbox.close(reason)
	s.client.wakeWriterLocked()
}

// awaitsAccessLocked reports whether a token that may allow publishing to the channel has yet to be accepted again.
func (c *Client) awaitsAccessLocked(channel string) bool {
	return slices.ContainsFunc(c.subscriptions.match(channel), func(s *Subscription) bool {
		return s.established && s.opts.Token != "" && (!s.active || s.renewsOffline && s.joins > 0)
	})
}

// reportGapLocked tells the application that events may have been missed, unless the reader can fetch them. A pattern
// can fetch only from the channels that it has seen.
func (s *Subscription) reportGapLocked() {
	isRecoverable := s.start.Epoch != "" || strings.HasPrefix(s.name, "$user.")
	if s.opts.onGap != nil && !isRecoverable && !s.gapDue.Swap(true) {
		s.mailbox.force(item{isGap: true})
	}
}

func (s *Subscription) offerLocked(it item, size int) {
	if s.mailbox.offer(it, size+frameOverhead) {
		if f := it.message; f != nil && isPositionedLastValue(f) {
			s.lastValues[f.Name] = f
		}
		return
	}
	s.dropped.Add(1)
	s.requestCheckLocked()
	if time.Since(s.overflowReported) >= overflowReportInterval {
		s.overflowReported = time.Now()
		s.client.report(fmt.Errorf("%w: the buffer for %q is full; see BufferLimits", ErrSlowConsumer, s.name))
	}
}

// requestCheckLocked makes the reader look for missed events when it gets to this point. One request in the mailbox
// is enough, because it covers everything that was missed before the reader takes it.
func (s *Subscription) requestCheckLocked() {
	if !s.checkDue.Swap(true) {
		s.mailbox.force(item{})
	}
}

func (c *Client) eventLocked(f *wireFrame) {
	var subs []*Subscription
	if group := f.Text(fieldGroup); group == "" {
		subs = c.subscriptions.match(f.Name)
	} else if s := c.subscriptions.byName[group]; s != nil {
		subs = append(subs, s)
	}
	if named := c.subscriptions.byName[f.Name]; named != nil && named.isOnlyReceiverOf(f) {
		subs = []*Subscription{named}
	}
	for _, s := range subs {
		isWanted := (s.active || s.receivesEarly(f, subs)) && (f.Flags&flagRetained == 0 || s.opts.Retained)
		if isWanted && s.isWithinRateLocked(f, len(subs) > 1) {
			s.offerLocked(item{message: f}, len(f.Body))
		}
	}
	if len(subs) == 0 && c.unhandled != nil {
		c.unhandled.offerLocked(item{message: f}, len(f.Body))
	}
}

// receivesEarly reports whether an event is for a subscription that the server has not confirmed yet. In a cluster, the
// first events can precede the reply. But the server sends an event once per session, so it may be another
// subscription's replay, or come again in this one's. If a confirmed subscription is among those that match it, it may
// also be older than this one.
func (s *Subscription) receivesEarly(f *wireFrame, matching []*Subscription) bool {
	if f.Has(fieldGroup) {
		return true
	}
	isLive := !f.Has(fieldAcceptedAt) && f.Flags&flagRetained == 0
	// The events of a channel with a history follow the reply, unless the subscription is to a pattern.
	followsReply := f.Has(fieldOffset) && f.Name == s.name
	mayBeOlder := slices.ContainsFunc(matching, func(other *Subscription) bool { return other.active })
	return s.joins > 0 && isLive && !followsReply && !mayBeOlder
}

// isOnlyReceiverOf reports whether an event belongs to the subscription's replay, and is older than all patterns.
func (s *Subscription) isOnlyReceiverOf(f *wireFrame) bool {
	isReplayed := f.Has(fieldAcceptedAt) && !f.Has(fieldGroup) && f.Flags&flagRetained == 0
	return isReplayed && f.Uint(fieldAcceptedAt) < s.patternsSince
}

// publishedLocked tells the subscriptions the position of a publication with NoEcho, which would otherwise look like a
// gap. The stand-in event is never delivered, because it is the client's own.
func (c *Client) publishedLocked(request, reply *wireFrame) {
	if request.Kind != kindPublish || request.Flags&flagNoEcho == 0 ||
		!reply.Has(fieldOffset) || reply.Has(fieldRepeated) {
		return
	}
	f := &wireFrame{Kind: kindEvent, Name: request.Name, Flags: flagNoEcho, Fields: slices.Clone(reply.Fields)}
	f.SetText(fieldFromSession, c.session.ID)
	for _, s := range c.subscriptions.match(f.Name) {
		if s.active && !s.selective() {
			s.offerLocked(item{message: f}, 0)
		}
	}
}

// pushLocked passes a push to a consumer, the matching push handlers or a provider.
func (c *Client) pushLocked(f *wireFrame) {
	if f.Has(fieldQueue) {
		c.deliveryLocked(f)
		return
	}
	c.confirmLocked(f)
	subs := c.pushRoutes.match(f.Name)
	if len(subs) == 0 {
		if handler := c.handlerLocked(f); handler != nil {
			c.notifyProviderLocked(handler, f)
		} else if c.unhandled != nil {
			subs = append(subs, c.unhandled)
		}
	}
	for _, s := range subs {
		s.offerLocked(item{message: f}, len(f.Body))
	}
}

// selective reports whether the server omits some of a channel's events, so that offsets are not consecutive.
func (s *Subscription) selective() bool {
	return len(s.opts.Tags) > 0 || s.opts.SkipOwn || s.opts.MaxRate > 0
}

// tracksPositions reports whether the subscription removes duplicates and recovers missed events.
func (s *Subscription) tracksPositions() bool {
	return !s.local && s.opts.MaxRate == 0 && !strings.HasPrefix(s.name, "$group.")
}

func (s *Subscription) matchesTags(f *wireFrame) bool {
	tags := f.Map(fieldTags)
	for key, want := range s.opts.Tags {
		if got, ok := tags[key]; !ok || got != want {
			return false
		}
	}
	return true
}

// wants applies the subscription's filters to an event. The server does so too, but not to events from the history or
// to those that it sends for another subscription.
func (s *Subscription) wants(f *wireFrame) bool {
	if !s.matchesTags(f) {
		return false
	}
	if f.Kind == kindPush || (!s.opts.SkipOwn && f.Flags&flagNoEcho == 0) {
		return true
	}
	s.client.mu.Lock()
	defer s.client.mu.Unlock()
	own := &s.client.session
	sameDevice := own.Device != "" &&
		f.Text(fieldFromUser) == own.User && f.Text(fieldFromDevice) == own.Device
	return !slices.Contains(own.ids, f.Text(fieldFromSession)) && !(s.opts.SkipOwn && sameDevice)
}
