// Simulates the thermometer, windows and blinds as an MQTT device.
import mqtt from "mqtt";

const client = mqtt.connect(process.argv[2] ?? "mqtt://127.0.0.1:8000", { clientId: "sensor", protocolVersion: 5 });
const air = { temperature: 21, window: 0, shade: false };

client.on("connect", () => client.subscribe("greenhouse"));
client.on("message", (topic, payload) => {
  const said = JSON.parse(payload);
  air.window = said.window ?? air.window;
  air.shade = said.shade ?? air.shade;
});

setInterval(() => {
  // The sunlight varies. It warms the air, and open windows cool it.
  const now = Date.now() / 1000;
  const sun = (0.75 + 0.25 * Math.sin(now / 9) * Math.sin(now / 23)) * (air.shade ? 0.45 : 1);
  air.temperature += sun * 0.55 - (air.temperature - 14) * (0.012 + 0.05 * air.window);
  client.publish("greenhouse", JSON.stringify({ from: "sensor", temperature: Math.round(air.temperature * 10) / 10 }));
}, 500);
