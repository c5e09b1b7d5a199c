// The model's page. Each application is a React root, whose components write the state of their hooks into the DOM.
// Commands and events have the form that behaviour/driver.py describes, and travel over a WebSocket.

import { StrictMode, createElement, useEffect, useState } from "react";
import { flushSync } from "react-dom";
import { createRoot } from "react-dom/client";
import { RelayProvider, useHistory, useJob, usePresence, useRelay, useSubscription } from "relay-messaging/react";
import { Rooms } from "relay-messaging/rooms";

const RETRY_MS = 500;

const control = new WebSocket(`ws://${location.host}/control`);
const write = (line) => control.send(JSON.stringify(line));
addEventListener("error", ({ message }) => write({ unhandled: message }));
addEventListener("unhandledrejection", ({ reason }) => write({ unhandled: String(reason?.stack ?? reason) }));
console.error = (...details) => write({ unhandled: details.join(" ") }); // React reports its warnings here.

/** Holds a seat while the component is mounted. relay has no hook for rooms, so this is an application's own effect. */
function useRoom(app, name, info) {
  const [seat, setSeat] = useState(null);
  useEffect(() => {
    let isMounted = true;
    let room, timer;
    const show = (view) => isMounted && setSeat({ info, view });
    const retry = (error) => {
      show({ error });
      if (isMounted) timer = setTimeout(join, RETRY_MS);
    };
    const leave = () => room?.leave().catch((error) => app.emit("notice", error.code));
    const join = async () => {
      try {
        room = await app.rooms.joinOrCreate(name, { info, onState: show, onLeft: retry });
      } catch (error) {
        retry(error);
      }
      if (!isMounted) leave();
    };
    join();
    return () => {
      isMounted = false;
      clearTimeout(timer);
      leave();
    };
  }, [app, name, info]);
  return seat?.info === info ? seat.view : {};
}

function useValues(channel, options) {
  const { events, subscribed, error, loadMore } = useHistory(channel, options);
  // A page of history that has failed is loaded again only on request.
  useEffect(() => {
    const timer = error && setTimeout(loadMore, RETRY_MS);
    return () => clearTimeout(timer);
  }, [error, loadMore]);
  return { values: events.map(({ value }) => value), subscribed, error };
}

const HOOKS = {
  subscription({ id, target }) {
    const [events, setEvents] = useState([]);
    const state = useSubscription(target, ({ value }) => setEvents((earlier) => [...earlier, { id, value }]));
    return { ...state, values: events.filter((event) => event.id === id).map(({ value }) => value) };
  },
  presence({ target, info }) {
    const { members, ...state } = usePresence(target, { info });
    return { ...state, members: Object.fromEntries(members.map((member) => [member.session, member.info ?? null])) };
  },
  history: ({ target }) => useValues(target),
  replay: ({ target }) => useValues(target, { since: 0 }),
  job: ({ target }) => useJob(target),
  room: ({ app, id, target }) => useRoom(app, target, id),
};

function Component(props) {
  const { error, ...view } = HOOKS[props.kind](props);
  return createElement("output", { name: props.id }, JSON.stringify({ ...view, error: error && String(error) }));
}

/** Gives the application its client. It is the first child, so its effect precedes those of the components. */
function Connection({ app }) {
  const client = useRelay();
  useEffect(() => app.attach(client), [app, client]);
  return null;
}

class Application {
  container = document.body.appendChild(document.createElement("div"));
  root = createRoot(this.container);
  attachCount = 0;

  constructor(name) {
    this.name = name;
    const observer = new MutationObserver(() => {
      const views = [...this.container.children].map((output) => [output.name, JSON.parse(output.textContent)]);
      this.emit("view", Object.fromEntries(views));
    });
    observer.observe(this.container, { subtree: true, childList: true, characterData: true, attributes: true });
  }

  emit(event, value) {
    write({ app: this.name, handle: this.handle, event, value });
  }

  attach(client) {
    this.attachCount += 1;
    if (client === this.client) return;
    this.client = client;
    this.rooms = new Rooms(client);
    for (const name of ["open", "resumed", "reset", "away"]) {
      client.addEventListener(name, () => this.emit("connected", name !== "away"));
    }
    client.addEventListener("trouble", ({ detail }) => this.emit("notice", detail.error.code));
    client.addEventListener("closed", ({ detail }) => this.emit("closed", detail.name));
  }

  async run(request) {
    const response = { app: this.name, id: request.id };
    try {
      write({ ...response, result: await this[request.op](request) });
    } catch (error) {
      write({ ...response, error: { code: error.code ?? 1, outcome: error.outcome, text: error.message } });
    }
  }

  async connect(request) {
    this.handle = request.id;
    this.options = {
      url: request.url,
      token: request.token,
      device: request.device,
      connectTimeoutMs: request.timeout_ms,
      requestTimeoutMs: request.request_timeout_ms,
      heartbeatMs: request.heartbeat_ms,
      backoffMaxMs: 1000, // Chromium delays all of a page's WebSockets once many have failed.
    };
    this.render({ components: [] });
    if (this.attachCount !== 2) throw new Error("StrictMode does not repeat effects; use a development build of React");
    await new Promise((resolve) => this.client.addEventListener("open", resolve));
  }

  render({ components }) {
    const children = components.map((props) => createElement(Component, { ...props, app: this }));
    const provider = createElement(RelayProvider, this.options, createElement(Connection, { app: this }), children);
    flushSync(() => this.root.render(createElement(StrictMode, null, provider)));
  }

  ping() {}

  session() {
    return this.client.session;
  }

  publish({ name, value }) {
    return this.client.publish(name, value);
  }

  close() {
    this.root.unmount();
    this.container.remove();
  }
}

const apps = {};
control.onmessage = ({ data }) => {
  const request = JSON.parse(data);
  apps[request.app] ??= new Application(request.app);
  apps[request.app].run(request);
};
