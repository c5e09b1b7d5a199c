import { useEffect, useState } from "react";
import { Queues } from "relay-messaging/queues";
import { useRelay } from "relay-messaging/react";
import type { Message } from "./api";

export function Mentions({ onOpen }: { onOpen: (room: string) => void }) {
  const relay = useRelay();
  const [mentions, setMentions] = useState<Message[]>([]);
  const without = (id: string) => (list: Message[]) => list.filter((each) => each.id !== id);

  useEffect(() => {
    const consume = () => new Queues(relay).consume<Message>("$inbox", ({ value }) => {
      setMentions((list) => [value, ...without(value.id)(list)]);
    });
    // The timer skips StrictMode's trial mount. The consumer ends when the provider closes the client.
    const timer = setTimeout(() => consume().catch(console.error));
    return () => clearTimeout(timer);
  }, [relay]);

  return mentions.length > 0 && (
    <section className="mentions" aria-live="polite">
      <h2>Mentions</h2>
      {mentions.map(({ id, room, author, text }) => (
        <button key={id} onClick={() => { onOpen(room); setMentions(without(id)); }}>
          <small>{author} in #{room}</small> <span>{text}</span>
        </button>
      ))}
    </section>
  );
}
