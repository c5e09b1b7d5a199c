import { useState } from "react";
import { api } from "./api";

const newDraft = (text: string) => ({ id: crypto.randomUUID(), text });

export function Composer({ room }: { room: string }) {
  const [draft, setDraft] = useState(newDraft(""));
  const [sending, setSending] = useState(false);
  const [error, setError] = useState("");

  async function send() {
    setSending(true);
    try {
      await api("POST", `rooms/${room}/messages`, draft);
      setDraft(newDraft(""));
      setError("");
    } catch (failure) {
      setError((failure as Error).message); // The draft keeps its ID, so sending it again is safe.
    } finally {
      setSending(false);
    }
  }

  return (
    <>
      {error && <p role="alert">{error}</p>}
      <form onSubmit={(event) => { event.preventDefault(); send(); }}>
        <input
          aria-label="Message" placeholder={`Message #${room}`} maxLength={2000} autoFocus
          value={draft.text} readOnly={sending} onChange={(event) => setDraft(newDraft(event.target.value))}
        />
        <button disabled={sending || !draft.text.trim()}>Send</button>
      </form>
    </>
  );
}
