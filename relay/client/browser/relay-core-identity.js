// The session's bound user, token and last will, and the renewal of its token.

import { ErrorCode, isSignedOut } from "./relay-core-errors.js";
import { Interest, InterestTable } from "./relay-core-interests.js";
import { TIMER_MS_MAX } from "./relay-core-requests.js";

/** Calls a token function, with a time limit. */
export async function fetchToken(source, options) {
  const timeoutMs = Math.min(options.connectTimeoutMs, options.requestTimeoutMs, TIMER_MS_MAX);
  let timer;
  const timeout = new Promise((_, reject) => {
    timer = setTimeout(() => reject(new Error(`the token function returned nothing within ${timeoutMs} ms`)), timeoutMs);
  });
  try {
    const token = await Promise.race([source(), timeout]);
    if (/^\s*</.test(token)) {
      throw new Error("the token function returned an HTML page; make it check the status of the response");
    }
    return token;
  } finally {
    clearTimeout(timer);
  }
}

/** An interest of which a session has one at most. It has no leave, but lasts until the node accepts its successor. */
class Setting extends Interest {
  /** Resolves with the body of the reply. `onAccepted(reply)` is called even if the caller's wait has timed out. */
  async apply(onAccepted) {
    const onReply = (reply) => {
      this.hasEnded = false;
      this.table.clear();
      this.table.set(this.name, this);
      onAccepted(reply);
    };
    try {
      const reply = await this.withTimeout(this.join(this.fields, onReply));
      return reply.body;
    } catch (error) {
      this.end();
      throw error;
    }
  }

  /** A setting that is refused gets another chance in the next session. */
  rejoinFailed(error) {
    this.report(error);
  }
}

class Binding extends Setting {
  /** The program's messages wait for the response, because it decides who sends them. */
  async repeatJoin() {
    const sender = this.client._sender;
    sender.awaitsBind = true;
    const onReply = (reply) => {
      sender.handleBind(reply.body?.user);
      sender.finishBind();
    };
    let isRetried = false;
    const onError = (error) => {
      const isRejected = [ErrorCode.UNAUTHENTICATED, ErrorCode.DENIED, ErrorCode.EXPIRED].includes(error.code);
      isRetried = isRejected && this.retryWithOfferedToken();
    };
    try {
      await this.join(this.fields, onReply, onError);
    } catch (error) {
      if (!isRetried) throw error;
    }
  }

  /**
   * Replaces the rejected token if the program has given a newer one, and returns whether it has. That takes another
   * session, because the subscriptions have been sent behind the bind, and will be denied.
   */
  retryWithOfferedToken() {
    const { client } = this;
    const token = client._identity.offered;
    if (!token || !this.fields.body?.token || client.state !== "open") return false;
    client._identity.offered = undefined;
    this.fields = { body: { token } };
    client._restartSession();
    return true;
  }

  rejoinFailed(error) {
    super.rejoinFailed(error);
    this.client._sender.finishBind();
  }
}

export class Identity {
  constructor(client) {
    this.client = client;
    this.binding = new InterestTable(client, "bind");
    this.token = new InterestTable(client, "refresh"); // A new session gets it with its login or its bind.
    this.will = new InterestTable(client, "will");
    this.loginUser = ""; // The user with which this session began.
    this.offered = undefined; // The latest token of `refresh` or `bind`, if the node has not decided on it.
    this.renewalTimer = undefined;
  }

  bind(body) {
    const { client } = this;
    const earlierRequests = [...client.requests.values()];
    this.offered = body?.token;
    const bound = new Binding(this.binding, "", { body }).apply((reply) => {
      const previousUser = client._sender.user;
      client._sender.handleBind(reply.body?.user);
      if (client.user === previousUser) return;
      // A new session would repeat these under the new name.
      for (const request of earlierRequests) request.isRepeatable = false;
    });
    return bound.finally(() => this.withdraw(body?.token));
  }

  setWill(channel, fields) {
    return new Setting(this.will, channel, fields).apply(() => {
      if (!channel) this.will.clear();
    });
  }

  async refresh(token) {
    this.offered = token;
    try {
      return await new Setting(this.token, "", { body: { token } }).apply(() => this.keepToken(token));
    } catch (error) {
      // The request can time out during an outage, after which the client may need its token all the more.
      if (!error.temporary) this.withdraw(token);
      throw error;
    }
  }

  withdraw(token) {
    if (this.offered === token) this.offered = undefined;
  }

  /**
   * Handles the rejection of a fixed token, and returns whether the program has given another that is worth trying.
   * If it has ended a session instead of a login, the token may be that of a bind.
   */
  tryOtherToken(isLogin) {
    if (!isLogin) return Boolean(this.offered);
    const { options } = this.client;
    const spare = this.offered || this.binding.get("")?.fields.body?.token;
    if (!options.token || !spare || spare === options.token) return false;
    options.token = spare;
    this.offered = undefined;
    return true;
  }

  /** Puts a token that the node has accepted in the place of the one that it replaces. */
  keepToken(token) {
    this.withdraw(token);
    const { options } = this.client;
    const binding = this.binding.get("");
    const isBoundByToken = binding?.isActive && binding.fields.body?.token;
    if (isBoundByToken) binding.fields = { body: { token } };

    const isLoginsToken = !isBoundByToken || this.client._sender.login === this.loginUser;
    if (isLoginsToken && options.token && typeof options.token === "string") options.token = token;
  }

  /** Answers the node's request for a token, retrying with backoff for as long as the session lasts. */
  async renewToken(message, attempt = 1) {
    clearTimeout(this.renewalTimer);
    const { client } = this;
    const generation = client._generation;
    const isCurrent = () => client.state !== "closed" && generation === client._generation;
    let hasToken = false;
    try {
      const token = await fetchToken(client.options.token, client.options);
      hasToken = true;
      if (!isCurrent()) return; // A new session has presented a newer token.
      const options = { survives: () => false, onReply: () => this.keepToken(token) };
      await client._request({ kind: "refresh", body: { token } }, options);
    } catch (error) {
      if (!isCurrent()) return;
      if (!hasToken && isSignedOut(error)) {
        client._signOut(error);
        return;
      }
      this.renewalTimer = setTimeout(() => this.renewToken(message, attempt + 1), client._wait(attempt));
      client._complain(message, error);
    }
  }

  /** Restores the bound user in a new session. */
  restore() {
    clearTimeout(this.renewalTimer);
    this.loginUser = this.client.user;
    this.binding.restore();
  }

  close() {
    clearTimeout(this.renewalTimer);
  }
}
