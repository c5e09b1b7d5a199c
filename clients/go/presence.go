package relay

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"strings"
	"time"
)

// Member is a session that has subscribed to a channel by name.
type Member struct {
	// ID identifies the member in lists and events. It can outlast the session.
	ID                          string
	Session, User, Device, Role string
	Info                        json.RawMessage
	Since                       time.Time
	// Unverified reports that Info is hidden from Centrifuge clients, because the member chose it.
	Unverified bool
}

// memberBody is a member as the protocol encodes it.
type memberBody struct {
	ID         string          `json:"id"`
	Session    string          `json:"session"`
	User       string          `json:"user"`
	Device     string          `json:"device"`
	Role       string          `json:"role"`
	Info       json.RawMessage `json:"info"`
	Since      int64           `json:"since"`
	Unverified bool            `json:"unverified"`
}

func newMembers(bodies ...memberBody) (members []Member) {
	for _, b := range bodies {
		id := cmp.Or(b.ID, b.Session)
		since := fromUnixMilli(b.Since)
		members = append(members, Member{id, b.Session, b.User, b.Device, b.Role, b.Info, since, b.Unverified})
	}
	return members
}

// PresenceKind is the type of a [PresenceEvent].
type PresenceKind string

// The kinds of presence event.
const (
	// Listed has all members of a channel. It comes first, and again after a reconnect that starts a new session.
	Listed PresenceKind = "listed"
	// Counted comes instead of Listed if the channel has more members than the server lists. It has only their Count.
	Counted PresenceKind = "counted"
	// Joined and Left have one member. A client gets neither about itself. A pattern needs [WithPatternMembers].
	Joined PresenceKind = "joined"
	Left   PresenceKind = "left"
	// Updated has one other member, whose Info or Role has changed. It needs [WithUpdates].
	Updated PresenceKind = "updated"
	// Occupied and Vacated tell a pattern subscription that a channel has gained its first member or lost its last.
	// They tell a subscription to "$user.NAME" that the user is online or offline, starting with the current state.
	Occupied PresenceKind = "occupied"
	Vacated  PresenceKind = "vacated"
)

var presenceKinds = map[frameKind]PresenceKind{
	kindJoined: Joined, kindLeft: Left, kindUpdated: Updated, kindOccupied: Occupied, kindVacated: Vacated,
}

// PresenceEvent is a change in a channel's members. See [OnPresence].
type PresenceEvent struct {
	Kind    PresenceKind
	Channel string
	Members []Member
	// Count is the number of the channel's members, in Listed and Counted.
	Count int
}

// Presence lists the members of a channel.
type Presence struct {
	// Count is the number of members. The server truncates Members if there are very many.
	Count   int
	Members []Member
	// Unsure is the number of nodes whose members are missing, because they were unreachable or did not answer.
	Unsure int
}

// UserPresence describes whether a user is online.
type UserPresence struct {
	Online   bool
	Sessions int
	// LastSeen is zero if the user is online or has never been seen.
	LastSeen time.Time
	// Unsure is the number of nodes that were unreachable or did not answer. The user may have sessions there.
	Unsure int
}

// Presence returns the members of a channel.
func (c *Client) Presence(ctx context.Context, channel string) (Presence, error) {
	var body struct {
		Count   int          `json:"count"`
		Members []memberBody `json:"members"`
		Unsure  int          `json:"unsure"`
	}
	_, err := c.query(ctx, &wireFrame{Kind: kindPresence, Name: channel}, &body)
	return Presence{body.Count, newMembers(body.Members...), body.Unsure}, err
}

// UserPresence returns whether a user is online.
func (c *Client) UserPresence(ctx context.Context, user string) (UserPresence, error) {
	var body struct {
		Online   bool  `json:"online"`
		Sessions int   `json:"sessions"`
		LastSeen int64 `json:"last_seen"`
		Unsure   int   `json:"unsure"`
	}
	f := &wireFrame{Kind: kindPresence}
	f.SetText(fieldUser, user)
	_, err := c.query(ctx, f, &body)
	return UserPresence{body.Online, body.Sessions, fromUnixMilli(body.LastSeen), body.Unsure}, err
}

// SetInfo replaces the value, encoded as JSON, that the channel's presence shows for this client. If the server rejects
// it, the subscription continues with the previous value.
func (s *Subscription) SetInfo(ctx context.Context, info any) error {
	encoded, err := json.Marshal(info)
	if err != nil {
		return rejection(ErrBadBody, "cannot encode the member's info as JSON: %v", err)
	}
	c := s.client
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	c.mu.Lock()
	defer c.mu.Unlock()
	isOver := func() bool { return s.local || s.leaving || s.ctx.Err() != nil }
	if err := c.waitLocked(ctx, func() bool { return isOver() || (s.active && s.joins == 0) }); err != nil {
		return interrupted(err, false)
	}
	if isOver() {
		return rejection(ErrNotFound, "this client is not subscribed to %q", s.name)
	}

	previous := s.opts.Info
	s.opts.Info = encoded
	var failed error
	answered := false
	s.joins++
	c.sendInternalLocked(s.joinFrame(), func(_ *wireFrame, err error) {
		s.joins--
		answered, failed = true, err
		if errors.Is(err, errSessionLost) {
			// The new session subscribes with the new value, even if this request was never sent.
			failed = interrupted(errSessionLost, true)
			return
		}
		if err != nil {
			s.opts.Info = previous
		}
		s.requestCheckLocked() // Subscribing again cuts a replay short.
		if !s.active {
			s.joinLocked() // The server ended the subscription meanwhile, and an ordinary request finds out why.
		}
	})
	if err := c.waitLocked(ctx, func() bool { return answered }); err != nil {
		return interrupted(err, true)
	}
	return failed
}

// initialPresence returns the event that describes the state in the reply to a subscribe request.
func initialPresence(name string, reply *subscribed) *PresenceEvent {
	isChannel := !strings.HasPrefix(name, "$user.")
	switch {
	case isChannel && reply.Count > len(reply.Presence):
		return &PresenceEvent{Kind: Counted, Channel: name, Count: reply.Count}
	case isChannel:
		return &PresenceEvent{Kind: Listed, Channel: name, Members: newMembers(reply.Presence...), Count: reply.Count}
	case reply.Online:
		return &PresenceEvent{Kind: Occupied, Channel: name}
	default:
		return &PresenceEvent{Kind: Vacated, Channel: name}
	}
}

func (c *Client) presenceLocked(f *wireFrame) {
	event := &PresenceEvent{Kind: presenceKinds[f.Kind], Channel: f.Name}
	aboutMember := f.Kind == kindJoined || f.Kind == kindLeft || f.Kind == kindUpdated
	if aboutMember {
		var body memberBody
		if err := readBody(f, &body); err != nil {
			c.report(err)
			return
		}
		event.Members = newMembers(body)
	}
	for _, s := range c.subscriptions.match(f.Name) {
		watchesMembers := s.name == f.Name && !strings.HasPrefix(s.name, "$user.")
		isWanted := aboutMember == watchesMembers || (aboutMember && s.opts.patternMembers)
		if s.active && s.opts.Presence && isWanted && (f.Kind != kindUpdated || s.opts.Updates) {
			s.offerLocked(item{presence: event}, len(f.Body))
		}
	}
}
