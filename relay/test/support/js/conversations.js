// The browser's side of relay.test.interop.topologies.conversations. It runs as the body of an async function.

const { connect } = await import("/relay.js");

// With this policy and no TURN server, no direct path opens, so every message depends on the nodes.
const PeerConnection = RTCPeerConnection;
window.RTCPeerConnection = class extends PeerConnection {
  constructor() {
    super({ iceTransportPolicy: "relay" });
  }
};

window.peers = {};

window.addPeer = async (user, token, intervalMs) => {
  const client = await connect({ token, connectTimeoutMs: 60_000 });
  const counts = { sent: 0, received: 0, misplaced: 0, reconnects: 0, ended: "" };
  const peer = { client, counts };

  peer.start = (direct) => {
    peer.direct = direct;
    direct.onPush("number", ({ value }) => {
      if (value !== counts.received) counts.misplaced += 1;
      counts.received += 1;
    });
    direct.addEventListener("closed", ({ detail }) => (counts.ended = detail.error?.message ?? "closed"));
    peer.timer = setInterval(() => {
      direct.push("number", counts.sent).catch((error) => (counts.ended ||= error.message));
      counts.sent += 1;
    }, intervalMs);
  };
  for (const name of ["resumed", "reset"]) client.addEventListener(name, () => (counts.reconnects += 1));
  await client.onDirect(peer.start);
  window.peers[user] = peer;
};
