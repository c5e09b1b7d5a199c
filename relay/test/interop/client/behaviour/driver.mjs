// node driver.mjs MODULES: drives the JavaScript client. driver.py describes the commands.

import { createInterface } from "node:readline";

const [modules] = process.argv.slice(2);
const { Client, RelayError, SignedOut } = await import(`${modules}/relay.js`);
const { Queues } = await import(`${modules}/relay-queues.js`);
const { Rooms } = await import(`${modules}/relay-rooms.js`);

const write = (line) => console.log(JSON.stringify(line));
process.on("unhandledRejection", (error) => write({ unhandled: String(error?.stack ?? error) }));

const DENIED = 21;
const REPLAYS = {
  since: { since: 0 },
  last: { last: 1000 },
  newest: { last: 1 },
  since_time: { sinceTime: 1 },
  retained: { retained: true },
  "newest and retained": { last: 1, retained: true },
};
const JOB_ENDINGS = {
  return: () => undefined,
  raise: () => Promise.reject(new Error("as requested")),
  ack: (job) => job.ack(),
  nack: (job) => job.nack(),
  release: (job) => job.nack({ counts: false }),
  renew: (job) => job.renew(),
};

async function fetchToken(url) {
  const response = await fetch(url);
  if (response.status === 401) throw new SignedOut();
  if (!response.ok) throw new Error(`status ${response.status}`);
  return response.text();
}

async function fail(client, failure) {
  switch (failure) {
    case "nested call":
      return client.call("nobody.provides.this");
    case "invalid request":
      return client.publish("x".repeat(300), 1);
    case "own refusal":
      throw new RelayError("busy", 1400, false, "not_done");
    case "invalid data":
      throw new RelayError("bad quantity", 1400, false, "unknown", { cause: 1n });
    case "malformed error":
      throw new RelayError("\ud800", "E14", false, "maybe");
    case "huge error":
      throw new Error("x".repeat(2_000_000));
    case "invalid result":
      return 1n;
    case "huge result":
      return "x".repeat(2_000_000);
    case "crash":
      throw undefined;
    default:
      return "ok";
  }
}

/** One client, and what it has joined, by handle. Handle 0 is the latest subscription or consumer. */
class Application {
  subscriptions = {};
  registrations = {};
  consumers = {};
  seats = {};
  calls = {};
  questions = [];

  constructor(name) {
    this.name = name;
  }

  emit(handle, event, value, more) {
    write({ app: this.name, handle, event, value, ...more });
  }

  ask(handle, event, value) {
    return new Promise((resolve) => this.emit(handle, event, value, { question: this.questions.push(resolve) }));
  }

  tokenOf({ id, token, token_url, asks_token }) {
    if (asks_token) return () => this.ask(id, "token");
    return token_url ? () => fetchToken(token_url) : token;
  }

  async run(request) {
    const response = { app: this.name, id: request.id };
    try {
      write({ ...response, result: await this[request.op](request) });
    } catch (error) {
      write({ ...response, error: { code: error.code ?? 1, outcome: error.outcome, text: error.message } });
    }
  }

  ping() {}

  answer({ question, value }) {
    this.questions[question - 1](value);
  }

  abort({ handle }) {
    this.calls[handle].abort();
  }

  async connect(request) {
    const client = new Client({
      url: request.url,
      token: this.tokenOf(request),
      device: request.device,
      connectTimeoutMs: request.timeout_ms,
      attemptTimeoutMs: request.keep_trying && request.timeout_ms,
      requestTimeoutMs: request.request_timeout_ms,
      heartbeatMs: request.heartbeat_ms,
      keptMax: request.kept_max,
      backoffMaxMs: 300,
    });
    this.client = client;
    this.queues = new Queues(client);
    const emit = (...event) => this.emit(request.id, ...event);
    for (const name of ["open", "resumed", "reset", "away"]) {
      client.addEventListener(name, () => emit("connected", name !== "away"));
    }
    for (const name of ["open", "reset"]) client.addEventListener(name, () => emit("session"));
    client.addEventListener("recovered", ({ detail }) => detail.recovered || emit("missed", detail.channel));
    client.addEventListener("trouble", ({ detail: { message, error } }) => {
      emit("notice", error.code, { text: `${message?.kind}: ${error.message}` });
    });
    client.addEventListener("closed", ({ detail }) => emit("closed", detail.name === "unauthorized" ? 20 : detail.name));
    await client.connect();
  }

  session() {
    return this.client.session;
  }

  publish({ name, value, no_ack, no_count }) {
    return this.client.publish(name, value, { ack: !no_ack, count: !no_count });
  }

  call({ id, name, value }, onProgress) {
    this.calls[id] = new AbortController();
    return this.client.call(name, value, { signal: this.calls[id].signal, onProgress });
  }

  async call_stream(request) {
    const replies = [];
    await this.call(request, (reply) => replies.push(reply));
    return replies;
  }

  bind({ value }) {
    return this.client.bind({ token: value });
  }

  refresh({ value }) {
    return this.client.refresh(value);
  }

  set_will({ name, value, delay_ms = 0 }) {
    return this.client.setWill(name, value, { delayMs: delay_ms });
  }

  /** Emits `ended` when the node denies a consumer, which has no `onEnd`, or a registration, which had none in 0.8. */
  reportDenial({ id, name }, kinds) {
    this.client.addEventListener("trouble", ({ detail: { message, error } }) => {
      if (error.code === DENIED && message?.name === name && kinds.includes(message.kind)) this.emit(id, "ended", DENIED);
    });
  }

  async provide({ id, name, waits }) {
    const handler = async (value, call) => {
      const ending = await this.ask(id, "called", value);
      if (ending === "raise") throw new RelayError("as requested", 1400, false, "unknown", value);
      if (value.streams) call.progress(value);
      return value;
    };
    const onEnd = (error) => this.emit(id, "ended", error?.code);
    this.registrations[id] = await this.client.register(name, handler, { onEnd, waitForName: waits });
    this.reportDenial({ id, name }, ["register", "unregister"]);
  }

  unregister({ handle }) {
    return this.registrations[handle].unregister();
  }

  register({ name }) {
    return this.client.register(name, (failure) => fail(this.client, failure));
  }

  async subscribe(request) {
    const { id, name, replay, value } = request;
    const subscription = await this.client.subscribe(name, (event) => this.emit(id, "event", event.value), {
      ...REPLAYS[replay],
      presence: true,
      info: value,
      token: this.tokenOf(request),
      onUpdated: (member) => this.emit(id, "updated", member.info),
      onEnd: (error) => this.emit(id, "ended", error.code),
    });
    this.subscriptions[id] = this.subscriptions[0] = subscription;
    return subscription.recovered;
  }

  set_info({ value, handle = 0 }) {
    return this.subscriptions[handle].setInfo(value);
  }

  unsubscribe({ handle }) {
    return this.subscriptions[handle].unsubscribe();
  }

  async consume({ id, name, waits }) {
    const work = async (job) => JOB_ENDINGS[await this.ask(id, "job", job.value)](job);
    const handler = waits ? work : (job) => this.emit(id, "job", job.value);
    this.reportDenial({ id, name }, ["consume", "unconsume"]);
    this.consumers[id] = this.consumers[0] = await this.queues.consume(name, handler);
  }

  stop({ handle = 0 }) {
    return this.consumers[handle].stop();
  }

  async join_room({ id, name, method, value }) {
    this.rooms ??= new Rooms(this.client);
    const options = { info: value, onLeft: (reason) => this.emit(id, "ended", reason) };
    this.seats[id] = await this.rooms[method === "join_or_create" ? "joinOrCreate" : method](name, options);
  }

  leave_room({ handle }) {
    return this.seats[handle].leave();
  }

  close({ value }) {
    this.client.close({ releaseJobs: value === "release" });
  }
}

const apps = {};
for await (const line of createInterface({ input: process.stdin })) {
  const request = JSON.parse(line);
  apps[request.app] ??= new Application(request.app);
  apps[request.app].run(request);
}
