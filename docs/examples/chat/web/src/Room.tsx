import { useHistory, usePresence } from "relay-messaging/react";
import { api, type Message } from "./api";
import { Composer } from "./Composer";

const clock = new Intl.DateTimeFormat(undefined, { weekday: "short", hour: "numeric", minute: "2-digit" });

export function Room({ room, user }: { room: string; user: string }) {
  const channel = `room.${room}`;
  const token = () => api<string>("POST", `rooms/${room}/token`);
  const { events, loading, hasMore, loadMore, error } = useHistory<Message>(channel, { token, pageSize: 20 });
  const { members } = usePresence(channel, { token });
  const online = [...new Set(members?.map((member) => member.user))].sort();
  return (
    <main className="room">
      <header>
        <h1># {room}</h1>
        <ul className="online" aria-label="In this room">
          {online.map((name) => <li key={name}>{name}</li>)}
        </ul>
      </header>
      {error && <p role="alert">{error.message}</p>}
      <div className="messages">
        <ol>
          {events.map(({ offset, time, value }) => (
            <li key={offset} className={value.author === user ? "own" : ""}>
              <small><b>{value.author}</b> {clock.format(time)}</small>
              <p>{value.text}</p>
            </li>
          ))}
        </ol>
        {hasMore && <button disabled={loading} onClick={loadMore}>Load older messages</button>}
        {!loading && !error && events.length === 0 && <p>No messages yet.</p>}
      </div>
      <Composer room={room} />
    </main>
  );
}
