package relay

import (
	"context"
	"log"
	"strings"
	"testing"
	"time"
)

// warningsOf subscribes to each name in turn, and returns the lines that the client has logged.
func warningsOf(t *testing.T, isRecovered bool, names []string, opts ...SubscribeOption) []string {
	var output strings.Builder
	defer log.SetOutput(log.Writer())
	log.SetOutput(&output)

	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	dialer, accept := scriptedDialer(t)
	result := make(chan error, 1)
	go func() {
		defer close(result)
		c, err := Connect(ctx, "tcp://server.invalid", dialer, OnError(nil))
		if err != nil {
			result <- err
			return
		}
		defer c.Close()
		for _, name := range names {
			if _, err := c.SubscribeSync(ctx, name, opts...); err != nil {
				result <- err
				return
			}
		}
	}()

	s := accept()
	s.write(jsonFrame(kindWelcome, "", map[string]string{"session": "s1", "secret": "x"}))
	for range names {
		reply := jsonFrame(kindReply, "", map[string]bool{"recovered": isRecovered})
		reply.Seq = s.expect(kindSubscribe).Seq
		s.write(reply)
	}
	s.expect(kindGoodbye)
	s.conn.Close()
	if err := <-result; err != nil {
		t.Fatal(err)
	}
	return strings.FieldsFunc(output.String(), func(r rune) bool { return r == '\n' })
}

func TestEachForeignWildcardWarnsOnce(t *testing.T) {
	for _, ending := range []string{".>", "/#", ":*"} {
		lines := warningsOf(t, false, []string{"orders.**", "orders:1", "orders" + ending, "users" + ending})
		if len(lines) != 1 || !strings.Contains(lines[0], "orders"+ending) {
			t.Errorf("got %q, want one warning about %q", lines, ending)
		}
	}
}

func TestMissingReplayWarnsOnce(t *testing.T) {
	lines := warningsOf(t, false, []string{"trimmed", "expired"}, Since(Position{}))
	if len(lines) != 1 || !strings.Contains(lines[0], "channel=trimmed") {
		t.Errorf("got %q, want one warning about the first channel", lines)
	}
}

func TestOtherReplaysDoNotWarn(t *testing.T) {
	names := []string{"news"}
	for label, lines := range map[string][]string{
		"recovered":       warningsOf(t, true, names, Since(Position{})),
		"from a position": warningsOf(t, false, names, Since(Position{3, "e"})),
		"with OnGap":      warningsOf(t, false, names, Since(Position{}), OnGap(func(string) {})),
	} {
		if len(lines) != 0 {
			t.Errorf("%s: got %q, want no warning", label, lines)
		}
	}
}
