package relay

import (
	"bufio"
	"context"
	"crypto/sha1"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"testing"
	"time"
)

func TestMatches(t *testing.T) {
	for _, example := range []struct {
		pattern, name string
		want          bool
	}{
		{"a.b", "a.b", true}, {"a.*", "a.b", true}, {"a.*", "a.", true}, {"a.*", "a", false}, {"a.*", "a.b.c", false},
		{"a.**", "a.b.c", true}, {"a.**", "a", false}, {"**", "a", true}, {"a*", "ab", false},
		{"**.b", "a.b", false}, {"**", "$user.ann", false},
	} {
		if got := matches(example.pattern, example.name); got != example.want {
			t.Errorf("matches(%q, %q) = %v", example.pattern, example.name, got)
		}
	}
}

func TestAdvertisedURLsNeverWeakenSecurity(t *testing.T) {
	pool, err := newServerPool("tls://a.invalid", true)
	if err != nil {
		t.Fatal(err)
	}
	for url, want := range map[string]int{
		"tcp://b.invalid": -1, "ws://b.invalid": -1, "unix:/b": -1, "quic://b.invalid": -1, "": -1,
		"tls://a.invalid:8443": 0, "wss://b.invalid": 1,
	} {
		if got := pool.learn(url); got != want {
			t.Errorf("learn(%q) = %d, want %d", url, got, want)
		}
	}
}

func TestURLsThatAreNoLongerAdvertisedMakeRoom(t *testing.T) {
	pool, err := newServerPool("tcp://own.invalid", true)
	if err != nil {
		t.Fatal(err)
	}
	host := "invalid"
	for range 2 * maxServers {
		host = "a." + host
		current := pool.current()
		pool.learnAll([]string{"tcp://" + host})
		if pool.current() != current {
			t.Fatal("the current server has changed")
		}
		if pool.index = pool.learn("tcp://" + host); pool.index < 0 {
			t.Fatalf("%s was not learned", host)
		}
	}
	if pool.learn("tcp://own.invalid") != 0 {
		t.Error("the application's URL was forgotten")
	}
}

func TestHandlersThatAMessageMayRun(t *testing.T) {
	c := &Client{}
	handler := func(context.Context, *Request) (any, error) { return nil, nil }
	c.providers.add("registered", handler)
	c.callRoutes.add("addressed", handler)
	for _, test := range []struct {
		kind            frameKind
		name            string
		lacksCall, runs bool
	}{
		{kindPush, "registered", false, true},
		{kindPush, "registered", true, false},
		{kindPull, "registered", true, false},
		{kindPush, "addressed", false, false},
		{kindPull, "addressed", true, true},
	} {
		f := &wireFrame{Kind: test.kind, Name: test.name}
		if test.lacksCall {
			f.Set(wireField{ID: fieldLacksCall})
		}
		if runs := c.handlerLocked(f) != nil; runs != test.runs {
			t.Errorf("%+v: runs is %v", test, runs)
		}
	}
}

// scriptedServer plays a server that does what a real node of this version never would.
type scriptedServer struct {
	*stream
	t *testing.T
}

func (s scriptedServer) expect(kind frameKind) *wireFrame {
	s.t.Helper()
	f, err := s.read()
	if err != nil || f.Kind != kind {
		s.t.Fatalf("got %+v, %v; want a frame of kind %d", f, err, kind)
	}
	return f
}

func TestStaleHistoryPage(t *testing.T) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	dialer, accept := scriptedDialer(t)
	pages := make(chan *HistoryPage, 1)
	go func() {
		defer close(pages)
		if c, err := Connect(ctx, "tcp://server.invalid", dialer, OnError(nil)); err == nil {
			defer c.Close()
			page, _ := c.History(ctx, "news", HistoryQuery{})
			pages <- page
		}
	}()

	s := accept()
	s.write(jsonFrame(kindWelcome, "", map[string]string{"session": "s1", "secret": "x"}))
	end := jsonFrame(kindReply, "", map[string]any{"epoch": "e", "stale": true})
	end.Seq = s.expect(kindHistory).Seq
	s.write(end)
	if page := <-pages; page == nil || !page.Stale {
		t.Errorf("got %+v, want a stale page", page)
	}
}

func TestHistoryAllReportsAnEmptyStalePage(t *testing.T) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	dialer, accept := scriptedDialer(t)
	isStale := make(chan bool, 1)
	go func() {
		defer close(isStale)
		if c, err := Connect(ctx, "tcp://server.invalid", dialer, OnError(nil)); err == nil {
			defer c.Close()
			for range c.HistoryAll(ctx, "news", HistoryQuery{OnStale: func() { isStale <- true }}) {
			}
		}
	}()

	s := accept()
	s.write(jsonFrame(kindWelcome, "", map[string]string{"session": "s1", "secret": "x"}))
	end := jsonFrame(kindReply, "", map[string]any{"epoch": "e", "stale": true})
	end.Seq = s.expect(kindHistory).Seq
	s.write(end)
	if !<-isStale {
		t.Error("OnStale was not called")
	}
}

// scriptedDialer returns an option that dials in memory, and a function that accepts a connection and reads its hello.
func scriptedDialer(t *testing.T) (Option, func() scriptedServer) {
	conns := make(chan net.Conn, 2)
	dial := func(context.Context, string, string) (net.Conn, error) {
		client, conn := net.Pipe()
		conns <- conn
		return client, nil
	}
	return Dialer(dial), func() scriptedServer {
		conn := <-conns
		t.Cleanup(func() { conn.Close() })
		conn.SetDeadline(time.Now().Add(time.Minute))
		reader := bufio.NewReader(conn)
		io.CopyN(io.Discard, reader, int64(len(streamPreface)))
		s := scriptedServer{&stream{raw: conn, conn: conn, reader: reader, limit: 1 << 20}, t}
		s.expect(kindHello)
		s.write(&wireFrame{Kind: kindPong}) // This returns when the client is waiting for the welcome.
		return s
	}
}

func TestCancelledConnectSaysGoodbye(t *testing.T) {
	dialer, accept := scriptedDialer(t)
	ctx, cancel := context.WithCancel(context.Background())
	go Connect(ctx, "tcp://server.invalid", dialer, OnError(nil))
	s := accept()
	cancel()
	s.expect(kindGoodbye)
}

func TestCloseBeforeWelcomeSaysGoodbye(t *testing.T) {
	dialer, accept := scriptedDialer(t)
	closing := make(chan struct{})
	go func() {
		if c, err := Connect(context.Background(), "tcp://server.invalid", dialer, OnError(nil)); err == nil {
			<-closing
			c.Close()
		}
	}()
	first := accept()
	first.write(jsonFrame(kindWelcome, "", map[string]string{"session": "s1", "secret": "x"}))
	first.close()
	second := accept()
	close(closing)
	second.expect(kindGoodbye)
}

func TestGroupEventBeforeTheReplyIsKept(t *testing.T) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	dialer, accept := scriptedDialer(t)
	events := make(chan *Message, 1)
	go func() {
		defer close(events)
		if c, err := Connect(ctx, "tcp://server.invalid", dialer, OnError(nil)); err == nil {
			defer c.Close()
			if sub, err := c.SubscribeSync(ctx, "$group.g.news"); err == nil {
				m, _ := sub.Next(ctx)
				events <- m
			}
		}
	}()

	s := accept()
	s.write(jsonFrame(kindWelcome, "", map[string]string{"session": "s1", "secret": "x"}))
	event := &wireFrame{Kind: kindEvent, Name: "news"}
	event.SetText(fieldGroup, "$group.g.news")
	s.write(event, &wireFrame{Kind: kindReply, Seq: s.expect(kindSubscribe).Seq})
	if <-events == nil {
		t.Error("the event was lost")
	}
}

// firstEventAroundReply subscribes to the names in turn, and returns the body of the last subscription's first event.
// The server sends the event "early" before that subscription's reply, and "late" after it.
func firstEventAroundReply(t *testing.T, names ...string) string {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	dialer, accept := scriptedDialer(t)
	bodies := make(chan string, 1)
	go func() {
		defer close(bodies)
		c, err := Connect(ctx, "tcp://server.invalid", dialer, OnError(nil))
		if err != nil {
			return
		}
		defer c.Close()
		var sub *Subscription
		for _, name := range names {
			if sub, err = c.SubscribeSync(ctx, name); err != nil {
				return
			}
		}
		if m, err := sub.Next(ctx); err == nil {
			bodies <- string(m.Data)
		}
	}()

	s := accept()
	s.write(jsonFrame(kindWelcome, "", map[string]string{"session": "s1", "secret": "x"}))
	for range names[1:] {
		s.write(&wireFrame{Kind: kindReply, Seq: s.expect(kindSubscribe).Seq})
	}
	reply := &wireFrame{Kind: kindReply, Seq: s.expect(kindSubscribe).Seq}
	early := &wireFrame{Kind: kindEvent, Name: "news", Body: []byte("early")}
	late := &wireFrame{Kind: kindEvent, Name: "news", Body: []byte("late")}
	s.write(early, reply, late)
	return <-bodies
}

func TestEventBeforeTheReplyIsKept(t *testing.T) {
	if body := firstEventAroundReply(t, "news"); body != "early" {
		t.Errorf("the first event is %q", body)
	}
}

func TestEventBeforeTheReplyStaysWithAnEarlierSubscription(t *testing.T) {
	if body := firstEventAroundReply(t, "*", "news"); body != "late" {
		t.Errorf("the first event is %q", body)
	}
}

func TestUnknownAndInvalidFrames(t *testing.T) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	conns := make(chan net.Conn, 2)
	dial := func(context.Context, string, string) (net.Conn, error) {
		client, server := net.Pipe()
		conns <- server
		return client, nil
	}
	accept := func() (scriptedServer, hello) {
		conn := <-conns
		conn.SetDeadline(time.Now().Add(time.Minute))
		reader := bufio.NewReader(conn)
		io.CopyN(io.Discard, reader, int64(len(streamPreface)))
		s := scriptedServer{&stream{raw: conn, conn: conn, reader: reader, limit: 1 << 20}, t}
		var h hello
		if err := readBody(s.expect(kindHello), &h); err != nil {
			t.Fatal(err)
		}
		return s, h
	}
	closed := make(chan error)
	go func() {
		c, err := Connect(ctx, "tcp://server.invalid", Dialer(dial), OnError(nil))
		if err == nil {
			<-c.Done()
			err = c.Err()
		}
		closed <- err
	}()

	s, _ := accept()
	s.write(jsonFrame(kindWelcome, "", map[string]string{"session": "s1", "secret": "x", "novelty": "y"}))
	for _, f := range []*wireFrame{{Kind: 90, Seq: 1}, {Kind: kindPull, Seq: 2, Flags: 0x100}} {
		s.write(&wireFrame{Kind: 15}, &wireFrame{Kind: 91}, f)
		if got := s.expect(kindError); got.Seq != f.Seq || errorFromFrame(got).Code != ErrUnsupported {
			t.Errorf("got %+v", got)
		}
	}
	s.write(&wireFrame{Kind: kindPong, Fields: []wireField{{ID: fieldSkipped, Uint: 10}}})
	s.write(&wireFrame{Kind: kindPing, Seq: 7})
	if got := s.expect(kindPong); got.Seq != 7 || got.Uint(fieldReceived) != 14 {
		t.Errorf("got %+v, want a count of 4 frames and 10 skipped ones", got)
	}

	s.write(&wireFrame{Kind: kindPong, Fields: []wireField{{ID: fieldReceived, Uint: 99}}})
	s.expect(kindGoodbye)
	s.close()
	s, h := accept()
	defer s.close()
	if h.Resume != nil {
		t.Error("the client tried to resume after an impossible count")
	}
	s.write(jsonFrame(kindGoodbye, "", goodbye{Reason: 99, Name: "novel"}))
	var reason *CloseError
	if err := <-closed; !errors.As(err, &reason) || reason.Reason != "novel" {
		t.Errorf("closed with %v", err)
	}
}

// TestTruncatedWebSocketMessage cuts the connection at every byte of a message.
func TestTruncatedWebSocketMessage(t *testing.T) {
	frame, err := (&wireFrame{Kind: kindEvent, Name: "a", Body: make([]byte, 600)}).Append(nil)
	if err != nil {
		t.Fatal(err)
	}
	message := append([]byte{0x82, 126, byte(len(frame) >> 8), byte(len(frame))}, frame...)
	for size := 0; size <= len(message); size++ {
		near, far := net.Pipe()
		go func() {
			defer far.Close()
			if request, err := http.ReadRequest(bufio.NewReader(far)); err == nil {
				accept := sha1.Sum([]byte(request.Header.Get("Sec-WebSocket-Key") + "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"))
				fmt.Fprintf(far, "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"+
					"Sec-WebSocket-Protocol: %s\r\nSec-WebSocket-Accept: %s\r\n\r\n%s",
					binarySubprotocol, base64.StdEncoding.EncodeToString(accept[:]), message[:size])
			}
		}()
		s := server{scheme: "ws", address: "node.invalid", path: "/"}
		ws, err := openWebSocket(context.Background(), near, near, s, &options{maxFrameBytes: 1 << 20})
		if err != nil {
			t.Fatal(err)
		}
		_, err = ws.read()
		ws.close()
		// A malformed frame would make the client abandon its session.
		if (err == nil) != (size == len(message)) || errors.Is(err, errMalformedFrame) {
			t.Errorf("after %d of %d bytes, the error is %v", size, len(message), err)
		}
	}
}

func TestViewDiscardsAnAnswerThatLacksAReply(t *testing.T) {
	f := &viewFollower{cursor: "before"}
	_, err := f.apply(viewPage{Cursor: "after", Count: 1})
	if !isTemporary(err) || f.cursor != "before" {
		t.Fatalf("got the error %v and the cursor %q", err, f.cursor)
	}
}

func TestTruncatedMemberListIsOnlyCounted(t *testing.T) {
	event := initialPresence("hall", &subscribed{Count: 3, Presence: make([]memberBody, 2)})
	if event.Kind != Counted || event.Count != 3 || event.Members != nil {
		t.Fatalf("got %+v", event)
	}
}
