// Warns in the console of mistakes that would otherwise fail in silence. Programs that make them keep working.

const WARNINGS_MAX = 100;

/** The endings with which NATS, MQTT and Redis subscribe to many channels. In relay, they are ordinary characters. */
const FOREIGN_WILDCARDS = [".>", "/#", ":*"];

const FIELD_OPTIONS = [
  "ttlMs", "idempotencyKey", "orderingKey", "conflationKey", "label", "priority", "metadata", "tags", "traceparent",
  "tracestate", "ttl_ms", "idempotency_key", "ordering_key", "conflation_key",
];
const SEND_OPTIONS = ["ack", "count", "noEcho", "flags"];
const DELAY_OPTIONS = ["delayMs", "deliverAt", "deliver_at"];
const JOIN_OPTIONS = ["properties", "info", "onState", "onEvent", "onLeft"];

/** The options of each method, as the TypeScript declarations have them. */
const OPTION_NAMES = {
  "connect": [
    "url", "WebSocket", "user", "device", "realm", "token", "password", "info", "connectTimeoutMs", "attemptTimeoutMs",
    "requestTimeoutMs", "backoffMinMs", "backoffMaxMs", "heartbeatMs", "pendingMax", "keptMax", "positionsMax",
    "positionCheckMs", "heldMax", "rejoinTimeoutMs", "strictAccess", "trace",
  ],
  "publish": ["retained", ...SEND_OPTIONS, ...FIELD_OPTIONS],
  "subscribe": [
    "last", "since", "sinceTime", "retained", "presence", "role", "info", "tags", "maxRate", "latest", "skipOwn",
    "group", "token", "onEnd", "onJoined", "onLeft", "onUpdated", "onOccupied", "onVacated",
  ],
  "history": ["after", "before", "sinceTime", "limit", "backwards", "epoch", "tags"],
  "lastValues": ["after", "limit"],
  "setWill": ["delayMs", "retained", ...FIELD_OPTIONS],
  "push": ["level", ...DELAY_OPTIONS, ...SEND_OPTIONS, ...FIELD_OPTIONS],
  "call": ["timeoutMs", "onProgress", "signal", "user", "device", "session", "provider", ...FIELD_OPTIONS],
  "register": ["policy", "weight", "labels", "onEnd", "waitForName"],
  "presence": ["countOnly"],
  "direct": ["info"],
  "onDirect": ["accept"],
  "close": ["releaseJobs"],
  "Direct.push": FIELD_OPTIONS,
  "Direct.pull": ["timeoutMs", ...FIELD_OPTIONS],
  "Queues.enqueue": ["name", "track", "handleSecret", ...DELAY_OPTIONS, ...FIELD_OPTIONS],
  "Queues.consume": ["credits", "leaseMs", "explicit", "timeLimitMs", "track", "cancellable"],
  "Queues.command": ["after", "limit", "offsets"],
  "Delivery.nack": ["delayMs", "dead", "counts", "reason"],
  "followJob": ["signal"],
  "cancelJob": ["running"],
  "Rooms.joinOrCreate": JOIN_OPTIONS,
  "Rooms.join": ["code", "spectator", "key", ...JOIN_OPTIONS],
  "Rooms.create": ["private", ...JOIN_OPTIONS],
  "Rooms.list": ["properties"],
  "sendFile": ["name", "device", "store", "keepMs", "direct", "wait", "patienceMs", "signal", "onProgress"],
  "receiveFiles": ["accept", "onFile", "onProgress", "direct"],
  "live": ["token", "pauseMs", "reloadMs"],
  "useLive": ["token", "pauseMs", "reloadMs"],
  "lastValuesView": ["token", "timeoutMs", "signal"],
  "useLastValues": ["token"],
  "useHistory": ["since", "pageSize", "eventsMax", "token"],
};

/** The events of each class, as the TypeScript declarations have them. */
const EVENT_NAMES = {
  Client: [
    "open", "away", "resumed", "reset", "closed", "goodbye", "recovered", "push", "unclaimed", "gap", "refresh",
    "trouble",
  ],
  Direct: ["path", "push", "track", "closed"],
};

/** Gives each of a client's warnings once. */
export class Warnings {
  constructor() {
    this.given = new Set();
  }

  checkOptions(method, options) {
    const known = OPTION_NAMES[method];
    // An instance of a class has properties of its own, like the event that `close` gets when it is a listener.
    if (options?.constructor !== Object) return;
    for (const name of Object.keys(options)) {
      if (known.includes(name)) continue;
      this.warnOnce(`${method} ${name}`, `${method} has no option "${name}"; its options are ${known.join(", ")}`);
    }
  }

  checkEvent(className, type) {
    const known = EVENT_NAMES[className];
    if (known.includes(type)) return;
    this.warnOnce(`${className} ${type}`, `${className} has no event "${type}"; its events are ${known.join(", ")}`);
  }

  checkPattern(pattern) {
    const ending = FOREIGN_WILDCARDS.find((each) => String(pattern).endsWith(each));
    if (!ending) return;
    const text = `"${ending}" is not a wildcard, so the subscription to ${pattern} takes it literally; `
      + "separate a name's segments with dots, and match one with * or all the rest with **, as in orders.**";
    this.warnOnce(ending, text);
  }

  warnOfMissingReplay(channel) {
    const text = `since: 0 replays nothing of ${channel}, because its history is not available from the first event; `
      + "use the option last for the events that are still stored, or keep more with history in the channel's rule";
    this.warnOnce("since", text);
  }

  warnOnce(key, text) {
    if (this.given.has(key) || this.given.size >= WARNINGS_MAX) return;
    this.given.add(key);
    console.warn(`relay: ${text}`);
  }
}
