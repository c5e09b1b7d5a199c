package relay

import (
	"slices"
)

const (
	// featureBind makes the server report when a plugin changes the session's user.
	featureBind = "bind"
	// featureAwaitBind makes it also report when its plugins have finished with a new session.
	featureAwaitBind = "await_bind"
)

type identity struct{ realm, user string }

type bindNotice struct {
	User   string `json:"user"`
	Final  bool   `json:"final"`
	Unsure bool   `json:"unsure"`
}

// sender records whose the unsent messages are, so that a new session does not send them under another user's name.
// While the outbox is held, owner and ownerLogin still describe the previous session.
type sender struct {
	login, current    identity // the session's identity in its welcome, and after the changes that plugins have made
	ownerLogin, owner identity
	lastInherited     uint64 // the number of the last frame that was queued before the session began
	discards          int    // how often messages have been discarded
}

// checkSenderLocked decides what a new session does with the unsent messages, or holds them until its user is known.
func (c *Client) checkSenderLocked(w *welcome) {
	s := &c.sender
	s.login = identity{w.Realm, w.User}
	s.current = s.login
	s.lastInherited = c.outbox.lastNumber
	if c.session.generation == 1 {
		s.ownerLogin, s.owner = s.login, s.login
	}
	c.outbox.held = slices.Contains(w.Features, featureAwaitBind) && slices.ContainsFunc(c.outbox.queue, s.inherited)
	if !c.outbox.held {
		c.confirmSenderLocked(false)
	}
}

func (s *sender) inherited(o *outgoing) bool { return !o.bound && o.number <= s.lastInherited }

// bindNoticeLocked handles the server's report of the session's user.
func (c *Client) bindNoticeLocked(f *wireFrame) {
	var notice bindNotice
	if err := readBody(f, &notice); err != nil {
		c.report(err)
		notice = bindNotice{Final: true, Unsure: true}
	}
	s := &c.sender
	s.current.user = notice.User
	if !c.outbox.held {
		s.owner = s.current
	} else if notice.Final || s.current == s.owner {
		c.confirmSenderLocked(notice.Unsure)
	}
}

// confirmSenderLocked releases the outbox, without the previous session's messages if those are another user's.
func (c *Client) confirmSenderLocked(unsure bool) {
	s := &c.sender
	// A guest that logs in with a call starts each session without a name, which is not another user's.
	isNameless := s.current.user == "" && !unsure
	wouldMisattribute := !isNameless && slices.ContainsFunc(c.outbox.queue, s.inherited)
	if s.current != s.owner && (s.login != s.ownerLogin || wouldMisattribute) {
		c.discardInheritedLocked()
	}
	s.ownerLogin, s.owner = s.login, s.current
	c.outbox.held = false
	c.wakeWriterLocked()
}

func (c *Client) discardInheritedLocked() {
	c.sender.discards++
	c.report(userChanged())
	for _, o := range c.outbox.withdrawAll(c.sender.inherited) {
		if o.done != nil {
			c.finishLocked(o, nil, userChanged())
		} else {
			c.outbox.lost++
		}
	}
}
