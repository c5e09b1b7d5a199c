package main

import (
	"encoding/binary"
	"io"
	"net"

	"github.com/dobyte/due/v2/packet"
	"github.com/gorilla/websocket"
	"github.com/xtaci/kcp-go/v5"
)

const dueRoute = 7

// dial connects, and returns functions that send and receive one frame.
func dial(packer packet.Packer) (func([]byte), func() []byte) {
	if *transport == "WebSocket" {
		socket, _, err := websocket.DefaultDialer.Dial("ws://"+*peer, nil)
		check(err)
		receive := func() []byte {
			kind, frame, err := socket.ReadMessage()
			check(err)
			expect(kind == websocket.BinaryMessage, "the type of a message")
			return frame
		}
		return func(frame []byte) { check(socket.WriteMessage(websocket.BinaryMessage, frame)) }, receive
	}
	var stream io.ReadWriter
	if *transport == "KCP" {
		stream = must(kcp.DialWithOptions(*peer, nil, 10, 3))
	} else {
		stream = must(net.Dial("tcp", *peer))
	}
	return func(frame []byte) { must(stream.Write(frame)) }, func() []byte { return must(packer.ReadMessage(stream)) }
}

func due() {
	var order binary.ByteOrder = binary.BigEndian
	if *little {
		order = binary.LittleEndian
	}
	packer := packet.NewPacker(
		packet.WithByteOrder(order), packet.WithRouteBytes(*routeBytes), packet.WithSeqBytes(*seqBytes),
	)
	send, receive := dial(packer)
	send(must(packer.PackHeartbeat()))
	expect(must(packer.CheckHeartbeat(receive())), "the answer to a heartbeat")
	reverses(func(number int, body []byte) []byte {
		seq := int32(number * min(*seqBytes, 1))
		send(must(packer.PackMessage(&packet.Message{Route: dueRoute, Seq: seq, Buffer: body})))
		reply := must(packer.UnpackMessage(receive()))
		expect(reply.Route == dueRoute && reply.Seq == seq, "route and seq of a reply")
		return reply.Buffer
	})
}
