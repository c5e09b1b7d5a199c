// The entry point `relay-messaging/react`. The hooks for each add-on module are in a file of their own, because
// applications that copy some of these files into their sources need not have the others.

"use client";

// Next.js does not allow `export *` in a client module.
export { RelayProvider, useConnection, useHistory, usePresence, useRelay, useSubscription } from "./relay-react.js";
export { useJob } from "./relay-react-jobs.js";
export { useLive } from "./relay-react-live.js";
export { useLastValues } from "./relay-react-views.js";
