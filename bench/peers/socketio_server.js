// A publish/subscribe server on Socket.IO: node socketio_server.js PORT
// The event s(channel) subscribes, and is confirmed by k. p(channel, body) reaches the subscribers as m(body).
const { Server } = require(process.env.SOCKETIO || "socket.io");
const http = require("http").createServer();
const io = new Server(http, { transports: ["websocket"], perMessageDeflate: false });
io.on("connection", (socket) => {
  const user = socket.handshake.auth.user;
  if (user) socket.join("user." + user);
  socket.on("s", (channel) => { socket.join(channel); socket.emit("k"); });
  socket.on("p", (channel, body) => { io.to(channel).emit("m", body); });
});
http.listen(Number(process.argv[2]), "127.0.0.1", 4096);
