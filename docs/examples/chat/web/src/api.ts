export interface Me {
  user: string;
  rooms: string[];
  relayUrl: string;
}

export interface Message {
  id: string;
  room: string;
  author: string;
  text: string;
}

/** The stand-in for a login session: the user's name is in the page's URL. */
export const demoUser = new URLSearchParams(location.search).get("user") ?? "";

/** Calls the back end, and returns its JSON response. */
export async function api<T>(method: "GET" | "POST", path: string, body?: object): Promise<T> {
  const response = await fetch(`/api/${path}`, {
    method,
    headers: { "Content-Type": "application/json", "X-Demo-User": demoUser },
    body: JSON.stringify(body),
    signal: AbortSignal.timeout(15_000),
  });
  if (response.ok) return response.json();
  const { detail } = await response.json().catch(() => ({}));
  throw new Error(typeof detail === "string" ? detail : `The request failed with status ${response.status}.`);
}
