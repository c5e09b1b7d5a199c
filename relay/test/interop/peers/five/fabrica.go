package main

import (
	"encoding/binary"
	"encoding/json"
	"fmt"
	"io"
	"sync"

	"github.com/xtaci/kcp-go/v5"
	"github.com/xtaci/smux"
)

const streams = 4

type pack struct {
	Mod   int32  `json:"mod"`
	Seq   int32  `json:"seq"`
	Obj   int64  `json:"obj"`
	Index int32  `json:"index"`
	Data  []byte `json:"data"`
}

func request(stream io.ReadWriter, asked pack) []byte {
	text := must(json.Marshal(asked))
	must(stream.Write(append(binary.BigEndian.AppendUint32(nil, uint32(len(text))), text...)))
	var length int32
	check(binary.Read(stream, binary.BigEndian, &length))
	text = make([]byte, length)
	must(io.ReadFull(stream, text))
	var reply pack
	check(json.Unmarshal(text, &reply))
	same := reply.Mod == asked.Mod && reply.Seq == asked.Seq && reply.Obj == asked.Obj && reply.Index == asked.Index
	expect(same, "the numbers of a reply")
	return reply.Data
}

func fabrica() {
	link := must(kcp.DialWithOptions(*peer, nil, 10, 3))
	link.SetNoDelay(1, 10, 2, 1)
	link.SetWindowSize(128, 128)
	link.SetACKNoDelay(true)
	config := smux.DefaultConfig()
	config.Version, config.MaxFrameSize = 2, 4096
	session := must(smux.Client(link, config))
	var all sync.WaitGroup
	for each := range streams {
		stream := must(session.OpenStream())
		all.Go(func() {
			login := pack{Mod: 1, Obj: 1, Data: fmt.Appendf(nil, "go%d", each)}
			expect(string(request(stream, login)) == "auth success", "the login")
			// Send more than a stream's initial window.
			for range 40 {
				reverses(func(number int, body []byte) []byte {
					return request(stream, pack{Mod: 3, Seq: 7, Obj: 1, Index: int32(number), Data: body})
				})
			}
			check(stream.Close())
		})
	}
	all.Wait()
}
