/* global autobahn */

const READINGS_SHOWN = 5;
const login = document.getElementById("login");
const status = document.getElementById("status");

login.onsubmit = (event) => {
  event.preventDefault();
  const password = login.elements.password.value;
  const connection = new autobahn.Connection({
    url: new URL("/ws", location).href.replace("http", "ws"),
    realm: "realm1",
    authmethods: ["ticket"],
    authid: login.elements.user.value,
    onchallenge: () => password,
    max_retries: -1, // By default, Autobahn gives up after 15 attempts.
    max_retry_delay: 10,
  });
  connection.onopen = showFleet;
  connection.onclose = (reason, details) => {
    status.textContent = details.message || `The connection is ${reason}.`;
    login.hidden = details.will_retry;
  };
  connection.open();
};

async function showFleet(session) {
  login.hidden = true;
  status.textContent = "";
  document.getElementById("devices").replaceChildren();

  // Each pump's last report is retained, so this subscription finds the pumps that are silent too.
  const devices = new Map();
  const onReport = ([reading], _, details) => {
    if (!devices.has(details.topic)) {
      devices.set(details.topic, addDevice(session, details.topic, subscribed));
    }
    devices.get(details.topic).addReading(details.publication, reading);
  };
  const subscribed = session.subscribe("fleet..telemetry", onReport, { match: "wildcard", get_retained: true });
  await session.subscribe("fleet.summary", showSummary, { get_retained: true });
}

function showSummary([{ devices, low, current }]) {
  const warning = current ? "" : " This may be out of date.";
  document.getElementById("summary").textContent = `Devices: ${devices}. Low battery: ${low.join(", ") || "none"}.${warning}`;
}

function addDevice(session, topic, subscribed) {
  const device = topic.split(".")[1];
  const section = document.getElementById("device").content.firstElementChild.cloneNode(true);
  section.id = device;
  section.querySelector("h2").textContent = device;
  document.getElementById("devices").append(section);

  const form = section.querySelector("form");
  form.onsubmit = async (event) => {
    event.preventDefault();
    const output = form.querySelector("output");
    try {
      await session.call("fleet.commands.send", [{ device, speed: form.elements.speed.valueAsNumber }]);
      output.textContent = "Queued.";
    } catch (error) {
      output.textContent = error.args?.[0] ?? error.error ?? "Not sent: the connection is lost.";
    }
  };

  // The readings by publication ID, oldest first. One that arrives both live and from the history appears once.
  let readings = new Map();
  const draw = () => {
    readings = new Map([...readings].slice(-READINGS_SHOWN));
    const body = section.querySelector("tbody");
    body.replaceChildren();
    for (const { speed, battery } of readings.values()) {
      const row = body.insertRow(0);
      row.insertCell().textContent = speed;
      row.insertCell().textContent = `${battery}%`;
    }
  };

  subscribed.then(async ({ id }) => {
    const options = { topic, limit: READINGS_SHOWN, reverse: true };
    const newestFirst = await session.call("wamp.subscription.get_events", [id], options);
    const stored = newestFirst.reverse().map((event) => [event.publication, event.args[0]]);
    readings = new Map([...stored, ...readings]);
    draw();
  });

  return {
    addReading(publication, reading) {
      readings.set(publication, reading);
      draw();
    },
  };
}
