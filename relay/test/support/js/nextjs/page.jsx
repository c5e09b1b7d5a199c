"use client";

import { useRouter } from "next/navigation";
import { useConnection, useHistory } from "relay-messaging/react";

export default function Page() {
  const router = useRouter();
  const { status } = useConnection();
  const { events } = useHistory("news");
  return (
    <main>
      <h1>{status}</h1>
      <button onClick={() => router.refresh()}>Render the layout again</button>
      <ul>
        {events.map((event, index) => (
          <li key={index}>{event.value}</li>
        ))}
      </ul>
    </main>
  );
}
