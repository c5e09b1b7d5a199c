package relay

import (
	"slices"
)

const (
	// frameOverhead is what the protocol adds to the size of each body when it paces acknowledgements.
	frameOverhead = 128
	// maxPastSessions is how many session IDs the client remembers, to recognize its own publications in a history.
	maxPastSessions = 16
)

type hello struct {
	Version     string   `json:"version"`
	Client      string   `json:"client"`
	Instance    string   `json:"instance"`
	Realm       string   `json:"realm,omitempty"`
	User        string   `json:"user,omitempty"`
	Device      string   `json:"device,omitempty"`
	Token       string   `json:"token,omitempty"`
	Password    string   `json:"password,omitempty"`
	Resume      *resume  `json:"resume,omitempty"`
	Features    []string `json:"features"`
	HeartbeatMS int64    `json:"heartbeat_ms,omitempty"`
}

type resume struct {
	Session  string `json:"session"`
	Secret   string `json:"secret"`
	Received uint64 `json:"received"`
}

type welcome struct {
	Session        string   `json:"session"`
	Node           string   `json:"node"`
	Realm          string   `json:"realm"`
	User           string   `json:"user"`
	Device         string   `json:"device"`
	Secret         string   `json:"secret"`
	Resumed        bool     `json:"resumed"`
	Received       uint64   `json:"received"`
	ResumeAckBytes int      `json:"resume_ack_bytes"`
	HeartbeatMS    uint64   `json:"heartbeat_ms"`
	Features       []string `json:"features"`
	Addresses      []string `json:"addresses"`
	Limits         struct {
		FrameBytesMax  int    `json:"frame_bytes_max"`
		FrameLimitName string `json:"frame_limit_name"`
	} `json:"limits"`
	expiry
}

// session is the state that survives a resume.
type session struct {
	Session
	generation     int      // increases with each new session
	ids            []string // the IDs of this session and of recent ones
	secret         string   // empty if the session cannot be resumed
	maxFrameBytes  int
	frameLimitName string
	received       uint64 // the number of session frames received
	ackBytes       int
	unreported     int // the bytes received since the server was last sent the count
}

func (c *Client) helloLocked() *wireFrame {
	h := hello{
		Version: "2.0", Client: "relay-go/1", Instance: c.instance, Features: []string{"resume", "renew", featureBind},
		Realm: c.opts.realm, User: c.opts.user, Device: c.opts.device, Password: c.opts.password,
		Token: c.credentials.token, HeartbeatMS: max(0, c.opts.heartbeat.Milliseconds()),
	}
	if c.session.generation > 0 {
		h.Features = append(h.Features, featureAwaitBind)
	}
	if s := &c.session; s.secret != "" {
		h.Resume = &resume{s.ID, s.secret, s.received}
	}
	return jsonFrame(kindHello, "", h)
}

// welcomeLocked makes conn the current connection, and resumes the session or starts a new one.
func (c *Client) welcomeLocked(conn *connection, server server, f *wireFrame) error {
	var w welcome
	if err := readBody(f, &w); err != nil {
		return err
	}
	s := &c.session
	if w.Resumed {
		if s.secret == "" || w.Session != s.ID || c.outbox.acknowledge(w.Received) != nil {
			s.secret = ""
			return rejection(ErrProtocol, "the server resumed a session that does not match the client's")
		}
		c.outbox.rewind()
	}
	if w.Secret != "" || !w.Resumed {
		s.secret = w.Secret
	}
	s.Session = Session{w.Session, w.Realm, w.User, w.Device, w.Node, server.String(), w.Resumed}
	s.maxFrameBytes, s.ackBytes, s.unreported = w.Limits.FrameBytesMax, w.ResumeAckBytes, 0
	s.frameLimitName = w.Limits.FrameLimitName
	c.credentials.accepted(w.expiry)
	conn.heartbeat = fromMillis(w.HeartbeatMS)
	c.conn = conn
	if !c.opts.ignoreAdvertised {
		c.pool.learnAll(w.Addresses)
	}
	if !w.Resumed {
		c.startSessionLocked()
		c.checkSenderLocked(&w)
	} else if c.outbox.held && !slices.Contains(w.Features, featureAwaitBind) {
		c.sender.current.user = w.User // The session has moved to a node that will send no notice.
		c.confirmSenderLocked(false)
	}
	if c.opts.onConnect != nil {
		current := s.Session
		c.callbacks.offer(func() { c.opts.onConnect(current) }, 0)
	}
	c.broadcastLocked()
	return nil
}

// startSessionLocked discards the state of the previous session, and restores the client's interests in the new one.
func (c *Client) startSessionLocked() {
	s := &c.session
	s.generation++
	s.received = 0
	if s.ids = append(s.ids, s.ID); len(s.ids) > maxPastSessions {
		shift(&s.ids)
	}
	for _, request := range c.calls {
		request.cancel()
	}
	clear(c.calls)

	unsent, lost := c.outbox.reset()
	if lost > 0 {
		c.report(lostMessages(lost))
	}
	for _, o := range c.requests {
		if o.sent || o.bound {
			c.finishLocked(o, nil, interrupted(errSessionLost, o.sent && !o.unread))
		}
	}
	// Subscriptions go first, so that they receive what the application published while it was disconnected.
	for _, i := range c.interests {
		i.restoreLocked()
	}
	for _, o := range unsent {
		if err := c.checkSizeLocked(o); err == nil {
			c.outbox.add(o)
		} else if o.done != nil {
			c.finishLocked(o, nil, err)
		} else {
			c.report(err)
		}
	}
}

// receiveLocked handles any frame but a goodbye. An error means that the server has violated the protocol.
func (c *Client) receiveLocked(conn *connection, f *wireFrame) error {
	s := &c.session
	if f.Kind.InSession() {
		s.received++
		s.unreported += len(f.Body) + frameOverhead
		if s.secret != "" && s.ackBytes > 0 && s.unreported >= s.ackBytes/2 {
			c.reportCountLocked(conn, kindPong, 0)
		}
		c.dispatchLocked(f)
		return nil
	}
	if f.Kind != kindPing && f.Kind != kindPong {
		return nil
	}
	if skipped := f.Uint(fieldSkipped); skipped > 0 {
		s.received += skipped
		for _, sub := range c.subscriptions.byName {
			sub.requestCheckLocked()
			if sub.active { // Any other is told when it has been restored.
				sub.reportGapLocked()
			}
		}
	}
	if f.Kind == kindPing {
		c.reportCountLocked(conn, kindPong, f.Seq)
	}
	count := c.outbox.acknowledged
	if f.Kind == kindPong && f.Seq != 0 && f.Seq == conn.probe {
		// A server that does not resume sessions sends no count, but its pong follows what preceded the ping.
		conn.probe, count = 0, max(count, conn.probed)
	}
	if s.secret != "" && f.Has(fieldReceived) {
		count = f.Uint(fieldReceived)
	}
	notify(conn.wake)
	c.broadcastLocked()
	return c.outbox.acknowledge(count)
}

// reportCountLocked sends a ping or pong with the number of frames received.
func (c *Client) reportCountLocked(conn *connection, kind frameKind, seq uint32) {
	if len(conn.control) == maxPongs {
		shift(&conn.control) // The writer is blocked, and newer counts supersede older ones.
	}
	conn.control = append(conn.control, c.countFrameLocked(kind, seq))
	notify(conn.wake)
}

func (c *Client) countFrameLocked(kind frameKind, seq uint32) *wireFrame {
	f := &wireFrame{Kind: kind, Seq: seq}
	if c.session.secret != "" {
		f.SetUint(fieldReceived, c.session.received)
	}
	c.session.unreported = 0
	return f
}

// nextBatchLocked returns the frames that the writer should send now.
func (c *Client) nextBatchLocked(conn *connection) []*wireFrame {
	batch := c.outbox.take(conn.control)
	conn.control = nil
	if conn.probe == 0 && c.outbox.needsAcknowledgement() {
		conn.probe, conn.probed = conn.nextPing(), c.outbox.sent()
		batch = append(batch, c.countFrameLocked(kindPing, conn.probe))
	}
	c.broadcastLocked()
	return batch
}
