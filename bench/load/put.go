package main

import (
	"encoding/json"
	"strconv"
	"time"
)

// The put workload keeps window writes to the replicated key-value store in flight, over all connections.

const keys = 1000 // the number of keys, which are written in rotation

func key(number uint64) string { return "bench." + strconv.FormatUint(number%keys, 10) }

// share returns how many of the window's requests belong to the connection with this number.
func (r *run) share(number int) int {
	share := r.window / r.connections
	if number < r.window%r.connections {
		share++
	}
	return share
}

func (r *run) put() error {
	conns, err := r.openGated(r.connections, "", nil)
	if err != nil {
		return err
	}
	for number, c := range conns {
		if share := r.share(number); share > 0 {
			r.putOn(c, uint64(number)<<32, share)
		}
	}
	return nil
}

// putOn keeps share calls of $raft.put in flight on c. Each has a slot in began, whose index is encoded in its seq. A
// new call reuses the slot of the one that was answered.
func (r *run) putOn(c *conn, number uint64, share int) {
	began := make([]time.Duration, share)
	write := func(dst []byte, place int) []byte {
		number++
		body, _ := json.Marshal(map[string]string{"key": key(number), "value": string(r.body)})
		began[place] = r.now()
		r.sent.Add(1)
		return framed(dst, func(d []byte) []byte {
			return appendFrame(d, kindPull, codecJSON, uint32(place)+2, "$raft.put", nil, body)
		})
	}
	var first []byte
	for place := range share {
		first = write(first, place)
	}
	r.serve(c, func(c *conn, ev *event) {
		place := int(ev.seq) - 2
		if place < 0 || place >= share {
			return
		}
		r.latency.add(int64(r.now() - began[place]))
		c.out = write(c.out, place)
	}, r.counted)
	r.start(c, first)
}
