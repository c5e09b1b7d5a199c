import { StrictMode } from "react";
import { createRoot } from "react-dom/client";
import { RelayProvider } from "relay-messaging/react";
import { api, demoUser, type Me } from "./api";
import { Chat } from "./Chat";

async function page() {
  const users = await api<string[]>("GET", "users");
  if (!users.includes(demoUser)) {
    return (
      <main className="sign-in">
        <h1>Chat</h1>
        <p>This demo has no real sign-in. Choose a user, and another in a second tab.</p>
        {users.map((user) => <a key={user} href={`?user=${user}`}>{user}</a>)}
      </main>
    );
  }
  const me = await api<Me>("GET", "me");
  return (
    <RelayProvider url={me.relayUrl} token={() => api<string>("POST", "token")}>
      <Chat me={me} />
    </RelayProvider>
  );
}

const content = await page().catch((error: Error) => <p role="alert">{error.message}</p>);
createRoot(document.getElementById("root")!).render(<StrictMode>{content}</StrictMode>);
