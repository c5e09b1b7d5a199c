// The demo app served at "/": a chat with presence, channels, direct messages and procedure calls. It doubles as an
// example of how to use relay.js, which is its only dependency.

import { connect, RelayError } from "./relay.js";

const LOBBY = "lobby";
const FRAMES_MAX = 300;
const MESSAGES_MAX = 2000;
const HISTORY = 50;
const HEARTBEAT_MS = 5000;
const REPLY_TIMEOUT_MS = 2000; // how long to wait for a reply before the status shows a warning
const DENIED = 21;
const UNSUPPORTED = 12;
const $ = (id) => document.getElementById(id);

let relay = null;
let isSigningIn = false;
let current = null;
let presenceChannel = null; // the channel whose presence list is shown
const talks = new Map(); // "channel:lobby" or "user:ann" -> {kind, name, messages, unread, people: user -> Set of ids}
let frames = 0;
let listing = null;

function element(tag, text, className) {
  const made = document.createElement(tag);
  if (text !== undefined) made.textContent = text;
  if (className) made.className = className;
  return made;
}

/** Create an element for user-supplied text, which may be right-to-left. */
function written(tag, text, className) {
  const made = element(tag, text, className);
  made.dir = "auto";
  return made;
}

// --- conversations ---------------------------------------------------------------------------------------------------

function talkOf(kind, name) {
  const key = `${kind}:${name}`;
  if (!talks.has(key)) talks.set(key, { key, kind, name, messages: [], unread: 0, people: new Map() });
  return talks.get(key);
}

function show(talk) {
  current = talk;
  if (talk.kind === "channel") presenceChannel = talk;
  talk.unread = 0;
  title();
  if (talk.kind === "user") watch(talk);
  $("messages").replaceChildren(...talk.messages.map(line));
  $("messages").scrollTop = $("messages").scrollHeight;
  $("compose").hidden = false;
  $("app").classList.remove("empty");
  open(false);
  lists();
  $("text").focus();
}

function title() {
  const state = current.state ? element("span", current.state, "state") : "";
  $("title").replaceChildren(written("span", label(current)), state);
}

const label = ({ kind, name }) => (kind === "channel" ? `# ${name}` : `@ ${name}`);

/** Show the other user's online status or last-seen time, if we have permission to see it. */
async function watch(talk) {
  if (talk.watched) return;
  talk.watched = true;
  const set = ({ online, last_seen }) => {
    talk.state = online ? "online" : last_seen ? `last seen ${new Date(last_seen).toLocaleString()}` : "not seen yet";
    if (talk === current) title();
  };
  try {
    const { user } = await relay.subscribe(`$user.${talk.name}`, null, {
      onOccupied: () => set({ online: true }),
      onVacated: () => set({ last_seen: Date.now() }),
    });
    set(user);
    relay.addEventListener("reset", () => relay.presence({ user: talk.name }).then(set, () => {}));
  } catch (error) {
    if (error.code !== DENIED) note(error.message, true);
  }
}

function line(message) {
  const item = element("li", undefined, message.className);
  if (message.who) item.append(written("span", message.who, "who"));
  item.append(written("span", message.text, "text"));
  if (message.who) {
    const when = element("time", message.at.toLocaleTimeString([], { hour: "2-digit", minute: "2-digit" }));
    when.dateTime = message.at.toISOString();
    item.append(when);
  }
  return item;
}

function add(talk, who, text, className, at = new Date()) {
  const message = { who, text, className, at };
  talk.messages.push(message);
  if (talk.messages.length > MESSAGES_MAX) talk.messages.shift();
  if (talk === current) {
    const list = $("messages");
    const atEnd = list.scrollHeight - list.scrollTop - list.clientHeight < 60;
    list.append(line(message));
    while (list.children.length > MESSAGES_MAX) list.firstChild.remove();
    if (atEnd || className === "own") list.scrollTop = list.scrollHeight;
  } else if (who) {
    talk.unread += 1;
    lists();
  }
}

/** Show a system notice in the current conversation, or in the empty message list if there is none. */
function note(text, bad = false) {
  const className = bad ? "note bad" : "note";
  if (current) add(current, "", text, className);
  else $("messages").append(line({ text, className }));
}

const textOf = (value) => {
  const text = value?.text ?? value;
  return typeof text === "string" ? text : JSON.stringify(value) ?? "";
};
const isOwn = ({ from }) => (relay.user ? from.user === relay.user : from.session === relay.session);

// --- lists -----------------------------------------------------------------------------------------------------------

function entry(talk, text) {
  const item = element("li");
  const button = element("button");
  button.type = "button";
  button.append(written("span", text));
  if (talk.unread) button.append(element("span", String(talk.unread), "unread"));
  button.dataset.talk = talk.key;
  if (talk === current) button.setAttribute("aria-current", "true");
  button.onclick = () => show(talk);
  item.append(button);
  return item;
}

function lists() {
  const focused = document.activeElement?.dataset.talk;
  const all = [...talks.values()];
  $("channels").replaceChildren(...all.filter(({ kind }) => kind === "channel").map((talk) => entry(talk, label(talk))));
  const here = presenceChannel?.people ?? new Map();
  const users = [...here.keys()].filter((user) => user !== relay.user).sort();
  const own = element("li", undefined, "self");
  own.append(written("span", `${relay.user || "guest"} (you)`));
  $("people").replaceChildren(own, ...users.map((user) => entry(talkOf("user", user), user)));
  $("count").textContent = String(new Set([...here.keys(), relay.user]).size);
  const others = all.filter((talk) => talk.kind === "user" && !here.has(talk.name) && (talk.messages.length || talk.watched));
  $("others").replaceChildren(...others.map((talk) => entry(talk, talk.name)));
  $("others-section").hidden = others.length === 0;
  $("procedures").replaceChildren(...users.map((user) => Object.assign(element("option"), { value: `hello.${user}` })));
  // Restore the keyboard focus, which re-rendering the lists would otherwise lose.
  if (focused) document.querySelector(`[data-talk="${CSS.escape(focused)}"]`)?.focus();
}

/** Re-render the lists shortly, once for a whole burst of presence changes. */
function listsSoon() {
  listing ??= setTimeout(() => {
    listing = null;
    lists();
  }, 50);
}

function present(talk, member, here) {
  const user = member.user || member.session;
  const sessions = talk.people.get(user) ?? new Set();
  if (here) sessions.add(member.id ?? member.session);
  else sessions.delete(member.id ?? member.session);
  if (sessions.size) talk.people.set(user, sessions);
  else talk.people.delete(user);
  if (talk === presenceChannel) listsSoon();
}

async function join(name) {
  const talk = talkOf("channel", name);
  const onMessage = (event) => {
    add(talk, event.from.user || event.from.session || "server", textOf(event.value), isOwn(event) ? "own" : "", new Date(event.time ?? Date.now()));
  };
  const watching = {
    last: HISTORY,
    presence: true,
    onJoined: (member) => present(talk, member, true),
    onLeft: (member) => present(talk, member, false),
  };
  try {
    let found;
    try {
      found = await relay.subscribe(name, onMessage, watching);
    } catch (error) {
      if (error.code !== DENIED && error.code !== UNSUPPORTED) throw error;
      found = await relay.subscribe(name, onMessage, { last: HISTORY }); // retry without presence, which is not available
    }
    for (const member of found.members) present(talk, member, true);
  } catch (error) {
    talks.delete(talk.key);
    throw error;
  }
  lists();
  return talk;
}

/** Show a join error in the conversation, and also next to the input, because narrow screens hide the conversation. */
function notJoined(text) {
  note(text, Boolean(current));
  $("join-error").textContent = text;
  $("join-name").focus();
}

/** Explain why a channel cannot be joined, and which channels are allowed. */
function refusal(name, error) {
  const [, allowed] = error.code === DENIED ? error.message.split("; allowed: ") : [];
  if (!allowed) return `cannot join ${name}: ${error.message}`;
  if (allowed === "nothing") return `You may not join ${name} or any other channel.`;
  $("join-name").placeholder = `such as ${allowed.split(", ")[0].replace(/\*+/g, "1")}`;
  return `You may not join ${name}; join one of ${allowed}.`;
}

async function joinWritten(event) {
  event.preventDefault();
  const name = $("join-name").value.trim();
  if (!name) return;
  if (name.split(".").some((part) => part === "*" || part === "**")) {
    notJoined(`${name} is a pattern; join a single channel, such as ${name.replace(/\*+/g, "1")}.`);
    return;
  }
  try {
    show(talks.get(`channel:${name}`) ?? (await join(name)));
    $("join-name").value = $("join-error").textContent = "";
  } catch (error) {
    notJoined(refusal(name, error));
  }
}

/** Show or hide the lists, which fill the whole page on a narrow screen. */
function open(shown) {
  $("app").classList.toggle("with-lists", shown);
  $("show-lists").setAttribute("aria-expanded", String(shown));
}

// --- the wire --------------------------------------------------------------------------------------------------------

const SECRET = /"(password|token|secret)":"(?:[^"\\]|\\.)*"/g;
let following = true; // whether to scroll to the newest frame

function frame(direction, text) {
  watchSilence(direction, text);
  frames += 1;
  $("frame-count").textContent = String(frames);
  const list = $("frames");
  const shown = text.replace(SECRET, '"$1":"…"');
  list.append(element("li", shown.length > 2000 ? `${shown.slice(0, 2000)} … ${shown.length} characters` : shown, direction));
  while (list.children.length > FRAMES_MAX) list.firstChild.remove();
  if (following) list.scrollTop = list.scrollHeight;
}

function showFrames() {
  const shown = $("wire").hidden;
  $("wire").hidden = !shown;
  $("show-frames").setAttribute("aria-pressed", String(shown));
  following = true;
  $("frames").scrollTop = $("frames").scrollHeight;
}

// --- the connection --------------------------------------------------------------------------------------------------

let silence = 0;

function status(text, className) {
  $("status").textContent = text;
  $("status").className = `status ${className}`;
}

function connected() {
  status("connected", "open");
  $("status").append(element("span", ` to node ${relay.welcome.node}`, "node"));
}

/** Warn if a frame that is normally answered at once gets no reply, long before the heartbeat detects a lost connection. */
function watchSilence(direction, text) {
  if (direction === "in") {
    clearTimeout(silence);
    silence = 0;
    if ($("status").classList.contains("silent")) connected();
  } else if (!silence && /"kind":"(ping|publish|push)"/.test(text)) {
    silence = setTimeout(() => relay.state === "open" && status("no response, waiting …", "away silent"), REPLY_TIMEOUT_MS);
  }
}

function follow(client) {
  const on = (name, action) => client.addEventListener(name, (event) => action(event.detail));
  on("away", () => {
    status("connection lost, reconnecting …", "away");
  });
  on("resumed", () => {
    connected();
    note("reconnected: nothing was missed");
  });
  on("reset", () => {
    connected();
    const channels = [...talks.values()].filter(({ kind }) => kind === "channel");
    for (const talk of channels) {
      client.presence(talk.name).then(({ members }) => {
        talk.people.clear();
        members.forEach((member) => present(talk, member, true));
      }, () => talk.people.clear());
    }
    note("reconnected with a new session");
    for (const talk of channels) {
      if (!client.position(talk.name)) add(talk, "", "messages sent while you were offline may be missing", "note bad");
    }
  });
  on("recovered", ({ channel, recovered }) => {
    const talk = talkOf("channel", channel);
    if (recovered) add(talk, "", "nothing was missed", "note");
    else add(talk, "", "messages sent while you were offline may be missing: they are not stored", "note bad");
  });
  on("closed", (bye) => {
    status(bye.text || bye.name, "closed");
    note(`the session has ended: ${bye.text || bye.name}`, true);
    $("text").disabled = true;
  });
  on("gap", ({ frames: count }) => note(`${count} messages were dropped: newer ones replaced them, or this page was too slow`, true));
  on("trouble", ({ error }) => note(error.message, true));
  on("push", ({ name, value, from }) => {
    const text = value === undefined ? "" : `: ${typeof value === "string" ? value : JSON.stringify(value)}`;
    note(`push “${name}” from ${from.user || (from.session ? "a guest" : "the server")}${text}`);
  });
  client.onPush("dm", (event) => {
    const own = isOwn(event);
    const talk = talkOf("user", (own && event.value?.to) || event.from.user || event.from.session);
    add(talk, event.from.user || event.from.session, textOf(event.value), own ? "own" : "");
    lists();
  });
}

async function signIn(event) {
  event.preventDefault();
  if (isSigningIn) return;
  isSigningIn = true;
  $("sign-in-error").textContent = "";
  const token = $("token").value.trim() || undefined;
  const user = token ? undefined : $("name").value.trim();
  try {
    relay = await connect({
      user, token, password: (!token && $("password").value) || undefined, realm: $("realm").value.trim() || undefined,
      connectTimeoutMs: 8000, heartbeatMs: HEARTBEAT_MS,
    });
  } catch (error) {
    isSigningIn = false;
    $("sign-in-error").textContent = error.message;
    const tokensOnly = /signed tokens/.test(error.message) && !/passwords/.test(error.message);
    const field = $(token || tokensOnly ? "token" : "password");
    if ($("more").contains(field)) $("more").open = true;
    field.focus();
    return;
  }
  relay.onframe = frame;
  follow(relay);
  if (user) sessionStorage.setItem("relay-name", user);
  $("welcome").hidden = true;
  $("app").hidden = false;
  $("me").textContent = relay.user || "guest";
  document.title = `${relay.user || "guest"} · relay`;
  connected();
  await enter();
  if (!relay.user) return;
  try {
    await relay.register(`hello.${relay.user}`, (value, call) => {
      note(`${call.from.user || "a guest"} called hello.${relay.user}`);
      return { hello: call.from.user, from: relay.user, value: value ?? null };
    }, { policy: "round_robin" });
  } catch (error) {
    if (error.code !== DENIED) note(error.message, true);
  }
}

/** Join the lobby and any server-side subscriptions. If the lobby is not allowed, suggest other channels. */
async function enter() {
  $("compose").hidden = true;
  const given = (relay.welcome.subscriptions ?? []).filter((name) => !name.includes("*") && !name.startsWith("$"));
  let refused = "";
  for (const name of new Set([LOBBY, ...given])) {
    try {
      const talk = await join(name);
      if (!current) show(talk);
    } catch (error) {
      if (name === LOBBY) refused = refusal(name, error);
    }
  }
  lists();
  if (!refused) {
    note("You are in the lobby. Select a user in the list to send a direct message, which needs the permission push.");
    return;
  }
  if (current) {
    const [, others] = refused.split("; join one of ");
    if (others) note(`You may join ${others}`);
    return;
  }
  $("title").textContent = "Join a channel";
  $("app").classList.add("empty");
  open(true);
  notJoined(refused);
}

async function send(event) {
  event.preventDefault();
  const text = $("text").value.trim();
  if (!text) return;
  $("text").value = "";
  const talk = current;
  try {
    if (talk.kind === "channel") {
      await relay.publish(talk.name, { text });
    } else {
      await relay.push({ user: talk.name }, "dm", { text, to: talk.name });
      if (relay.user) await relay.push({ user: relay.user }, "dm", { text, to: talk.name });
      else add(talk, "you", text, "own");
    }
  } catch (error) {
    const what = error.outcome === "not_done" ? "not sent" : "possibly not sent";
    add(talk, "", `${what}: ${error.message} (“${text.slice(0, 80)}”)`, "note bad");
  }
}

async function call(event) {
  event.preventDefault();
  const written = $("call-value").value.trim();
  const result = $("call-result");
  result.className = "";
  result.textContent = "…";
  let value;
  try {
    value = written === "" ? undefined : JSON.parse(written);
  } catch {
    value = written;
  }
  try {
    const answer = await relay.call($("call-name").value.trim(), value, { timeoutMs: 10_000 });
    result.textContent = typeof answer === "string" ? answer : JSON.stringify(answer) ?? "(nothing)";
  } catch (error) {
    result.className = "error";
    result.textContent = error instanceof RelayError ? `${error.message} (${error.code})` : String(error);
  }
}

/** Show the links to the console, unless this listener does not serve it. */
async function linkConsole() {
  const { ok } = await fetch("console");
  for (const link of document.querySelectorAll(".console")) link.hidden = !ok;
}

const nameNeeded = () => ($("name").required = !$("token").value.trim());

$("sign-in").addEventListener("submit", signIn);
$("token").addEventListener("input", nameNeeded);
$("compose").addEventListener("submit", send);
$("call").addEventListener("submit", call);
$("join").addEventListener("submit", joinWritten);
$("show-lists").addEventListener("click", () => open(!$("app").classList.contains("with-lists")));
$("show-frames").addEventListener("click", showFrames);
$("frames").addEventListener("scroll", ({ target }) => {
  following = target.scrollHeight - target.scrollTop - target.clientHeight < 40;
});
$("clear-frames").addEventListener("click", () => $("frames").replaceChildren());
$("sign-out").addEventListener("click", () => {
  relay.close();
  location.reload();
});
$("name").value = sessionStorage.getItem("relay-name") ?? "";
// Without passwords in the configuration, the field stays folded away, since a plugin or a webhook may still want one.
if ($("sign-in").dataset.passwords === "true") $("more").before(...$("password").labels, $("password"));
nameNeeded();
linkConsole();
