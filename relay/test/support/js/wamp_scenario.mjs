// Checks that autobahn-js interoperates with relay.js. Runs in Node.js and in the browser, and throws on failure.

export async function scenario(autobahn, connect, url, ticket) {
  const equal = (found, wanted, what) => {
    const [one, other] = [JSON.stringify(found), JSON.stringify(wanted)];
    if (one !== other) throw new Error(`${what}: ${one}, expected ${other}`);
  };
  const until = async (what, is) => {
    for (let tries = 0; !is(); tries += 1) {
      if (tries > 2000) throw new Error(`waited in vain: ${what}`);
      await new Promise((resolve) => setTimeout(resolve, 5));
    }
  };
  const failure = (promise) => promise.then(() => "none", (error) => error);
  const open = (more) => new Promise((resolve, reject) => {
    const connection = new autobahn.Connection({ url, realm: "realm1", max_retries: 0, ...more });
    connection.onopen = (session, details) => resolve({ connection, session, details });
    connection.onclose = (reason, details) => { reject(new Error(`${reason} ${details.reason} ${details.message}`)); return true; };
    connection.open();
  });

  const { connection, session, details } = await open();
  const other = (await open()).session;
  const native = await connect(url, { user: "ann" });
  equal([details.realm, details.authmethod], ["realm1", "anonymous"], "welcome");

  // Events, both ways.
  const got = [];
  const theirs = [];
  await native.subscribe("com.example.news", (event) => { theirs.push(event.value); });
  await session.subscribe("com.example.news", (args, kwargs) => { got.push([args, kwargs]); });
  await other.publish("com.example.news", ["é"], {}, { acknowledge: true });
  await other.publish("com.example.news", [1, 2], { a: 3 }, { acknowledge: true });
  await native.publish("com.example.news", { from: "relay.js" });
  await session.publish("com.example.news", ["not to myself"], {}, { acknowledge: true });
  await until("events", () => got.length === 3 && theirs.length === 4);
  equal(got, [[["é"], {}], [[1, 2], { a: 3 }], [[{ from: "relay.js" }], {}]], "events");
  equal(theirs, ["é", { args: [1, 2], kwargs: { a: 3 } }, { from: "relay.js" }, "not to myself"], "at relay.js");

  // Calls, both ways.
  await session.register("com.example.add", ([a, b]) => a + b);
  await session.register("com.example.double", ([a]) => a * 2);
  await session.register("com.example.fail", () => { throw new autobahn.Error("com.example.no", ["no", 1], { k: 2 }); });
  await native.register("com.example.native", (value) => ({ got: value }));
  equal(await other.call("com.example.add", [2, 3]), 5, "call");
  equal(await native.pull("com.example.double", 21), 42, "call by relay.js");
  equal(await other.call("com.example.native", ["x"]), { got: "x" }, "call of relay.js");
  const error = await failure(other.call("com.example.fail"));
  equal([error.error, error.args, error.kwargs], ["com.example.no", ["no", 1], { k: 2 }], "error");
  equal((await failure(native.pull("com.example.fail"))).message, "no", "error at relay.js");
  equal((await failure(other.call("com.example.none"))).error, "wamp.error.no_such_procedure", "nobody");
  equal((await failure(other.register("com.example.add", () => 0))).error, "wamp.error.procedure_already_exists", "twice");

  // Progressive results arrive, and the session survives a cancelled call.
  await session.register("com.example.count", (args, kwargs, { progress }) => { progress([1]); progress([2]); return 3; });
  const steps = [];
  equal(await other.call("com.example.count", [], {}, { receive_progress: true }).then((v) => v, null, (v) => steps.push(v)), 3, "last");
  equal(steps, [1, 2], "progress");
  let letGo;
  await session.register("com.example.slow", () => new Promise((resolve) => { letGo = resolve; }));
  const slow = other.call("com.example.slow");
  slow.then(null, () => {});
  await until("the call", () => letGo);
  slow.cancel({ mode: "killnowait" });
  letGo(1);
  equal(await other.call("com.example.add", [1, 1]), 2, "after a cancel");

  // A token works as a WAMP ticket.
  if (ticket) {
    const known = await open({ authmethods: ["ticket"], authid: "joe", onchallenge: () => ticket });
    equal([known.details.authid, known.details.authmethod], ["joe", "ticket"], "ticket");
    known.connection.close();
    const wrong = await failure(open({ authmethods: ["ticket"], authid: "joe", onchallenge: () => "no" }));
    if (!wrong.message.includes("wamp.error.authentication_failed")) throw new Error(wrong.message);
  }
  const realm = await failure(open({ realm: "nosuch" }));
  if (!realm.message.includes("wamp.error.no_such_realm")) throw new Error(realm.message);

  connection.close();
  native.close();
  return "ok";
}
