import { useEffect, useState } from "react";
import { useConnection } from "relay-messaging/react";
import type { Me } from "./api";
import { Mentions } from "./Mentions";
import { Room } from "./Room";

export function Chat({ me }: { me: Me }) {
  const [current, setCurrent] = useState(me.rooms.find((room) => room === sessionStorage.room) ?? me.rooms[0]);
  useEffect(() => sessionStorage.setItem("room", current), [current]);
  const { status, error, reconnect } = useConnection();
  return (
    <div className="chat">
      <aside>
        <nav>
          <h2>Rooms</h2>
          {me.rooms.map((room) => (
            <button key={room} aria-current={room === current} onClick={() => setCurrent(room)}># {room}</button>
          ))}
        </nav>
        <Mentions onOpen={setCurrent} />
        <footer>
          <b>{me.user}</b> <small role="status">{error?.message ?? status}</small> <a href="/">Switch</a>
          {status === "closed" && <button onClick={reconnect}>Reconnect</button>}
        </footer>
      </aside>
      {current && <Room key={current} room={current} user={me.user} />}
    </div>
  );
}
