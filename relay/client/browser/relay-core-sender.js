// Keeps one user's unsent messages from going out under another's name.
//
// A new session's user may not be known at its welcome: the client may repeat a bind, and a plugin may assign a name.
// Frames that act in a user's name are held until it is. docs/reference/delivery.md says which are then discarded.
//
// A publication also waits while the subscription token or the seat that may allow it is being restored. That delays
// only the later publications to its channel.

import { ErrorCode, refusal } from "./relay-core-errors.js";
import { ANSWERS } from "./relay-form.js";

const USER_KINDS = new Set(["publish", "push", "pull", "will", "queue"]);

const actsForUser = (frame) => USER_KINDS.has(frame.message.kind);

export class Sender {
  constructor(client) {
    this.client = client;
    // `client.user` can stand in for neither of these: a resume sets it to whatever the node has by then.
    this.login = ""; // The user from the session's first welcome, or from the client's own bind.
    this.user = ""; // The session's user, which also follows the names that plugins assign.
    this.owner = null; // {realm, user, login}: whose the unsent messages are.
    this.isHolding = false;
    this.held = [];
    this.heldByChannel = new Map();
    this.heldByChannelCount = 0;
    this.inherited = new Set(); // The held frames that act for the user of an earlier session.
    this.awaitsBind = false;
    this.awaitsPlugin = false;
    this.isUnsure = false; // A plugin has taken too long, and may still assign a name.
  }

  /** Starts holding frames for a new session, and returns those that were held for the previous one. */
  beginSession() {
    this.user = this.login = this.client.user;
    this.isHolding = true;
    this.awaitsBind = false;
    this.isUnsure = false;
    return [...this.takeChannels([...this.heldByChannel.keys()]), ...this.held.splice(0)];
  }

  /** Notes that everything from the earlier sessions has been queued. */
  finishRestoring() {
    this.inherited = new Set(this.held.filter(actsForUser));
    this.awaitsPlugin = this.inherited.size > 0;
    this.handleWelcome();
  }

  /** Stops waiting for a plugin, unless the node has promised to report its decision. */
  handleWelcome() {
    const { features, user } = this.client.welcome;
    if (this.awaitsPlugin && !features?.includes("await_bind")) this.handleNotice({ user, final: true });
    else this.update();
  }

  /** Holds a frame if it must wait, and returns whether it does. Later frames wait too, to keep their order. */
  hold(frame) {
    if (!this.isHolding) return this.holdForChannel(frame);
    if (!(this.held.length || actsForUser(frame))) return false;
    // A plugin may need the client's answer before it assigns a name.
    if (ANSWERS.has(frame.message.kind)) return false;
    this.held.push(frame);
    return true;
  }

  /** Holds a publication if its channel must wait, and returns whether it does. */
  holdForChannel(frame) {
    const { kind, name } = frame.message;
    if (kind !== "publish" || !(this.heldByChannel.has(name) || this.awaitsAccess(name))) return false;
    if (!this.heldByChannel.has(name)) this.heldByChannel.set(name, []);
    this.heldByChannel.get(name).push(frame);
    this.heldByChannelCount += 1;
    return true;
  }

  /** Holds those unsent frames that must wait, ahead of the later ones that already do, and returns the others. */
  holdOnResume(frames) {
    const later = this.takeChannels([...this.heldByChannel.keys()]);
    return [...frames, ...later].filter((frame) => frame.sent || !this.holdForChannel(frame));
  }

  awaitsAccess(channel) {
    return this.client.subscriptions.isRestoring(channel) || this.client._awaitsSeatFor(channel);
  }

  /** Sends the held publications whose channels no longer have to wait. */
  releaseChannels() {
    const { client } = this;
    if (client.state === "closed") return;
    const channels = [...this.heldByChannel.keys()].filter((channel) => !this.awaitsAccess(channel));
    for (const frame of this.takeChannels(channels)) {
      if (frame.until > performance.now()) client._enqueue(frame);
    }
  }

  /** Forgets a held publication whose request has failed, so that it no longer counts towards `keptMax`. */
  withdraw(frame) {
    const frames = this.heldByChannel.get(frame.message.name) ?? [];
    const index = frames.indexOf(frame);
    if (index < 0) return;
    frames.splice(index, 1);
    this.heldByChannelCount -= 1;
  }

  takeChannels(channels) {
    const frames = channels.flatMap((channel) => this.heldByChannel.get(channel));
    for (const channel of channels) this.heldByChannel.delete(channel);
    this.heldByChannelCount -= frames.length;
    return frames;
  }

  /** Handles the reply to the client's own bind. */
  handleBind(user) {
    this.client.welcome.user = user;
    this.login = this.client.user;
    this.handleNotice({ user: this.login });
  }

  finishBind() {
    this.awaitsBind = false;
    this.update();
  }

  /** Handles the node's report of the session's user. Unless that is `final`, a plugin may still change it. */
  handleNotice({ user = "", final, unsure = false }) {
    this.user = user;
    this.isUnsure = unsure;
    if (final || user === this.owner?.user) this.awaitsPlugin = false;
    this.update();
  }

  /** Once the session's user is known, sends or discards the held frames, and makes that user the owner. */
  update() {
    const { client } = this;
    if (this.awaitsBind || this.awaitsPlugin || client.state === "closed") return;
    const foreign = this.isHolding ? this.findForeignFrames() : null;
    this.owner = { realm: client.welcome.realm, user: this.user, login: this.login };
    this.isHolding = false;
    this.inherited = new Set();

    for (const frame of this.held.splice(0)) {
      const { seq } = frame.message;
      const isGivenUp = seq && !client.requests.has(seq);
      if (!isGivenUp && !foreign?.has(frame)) client._enqueue(frame);
    }
    if (foreign) this.discard(foreign);
  }

  /** Returns the held frames that belong to another user, or null if the user counts as unchanged. */
  findForeignFrames() {
    const { client, owner } = this;
    if (!owner) return null;
    const isSameRealm = owner.realm === client.welcome.realm;
    if (isSameRealm && owner.user === this.user) return null;
    if (!isSameRealm || owner.login !== this.login) return new Set(this.held.filter(actsForUser));

    // Only a plugin's name differs. What the program has sent since the welcome may be its call to log in again.
    const isNameless = !this.user && !this.isUnsure;
    return isNameless || !this.inherited.size ? null : this.inherited;
  }

  discard(frames) {
    const { client } = this;
    const text = "the client has reconnected as another user, so the previous user's messages were discarded";
    const error = refusal(ErrorCode.UNAUTHENTICATED, text);
    client._identity.will.clear();
    for (const { message } of frames) client.requests.abort(message.seq, error);
    client._complain({ kind: "welcome" }, error);
  }
}
