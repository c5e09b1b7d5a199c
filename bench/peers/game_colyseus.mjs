// The game of game_relay.py on Colyseus. The argument is the port.

import { Room, Server } from "@colyseus/core";
import { Encoder, schema, t } from "@colyseus/schema";
import { WebSocketTransport } from "@colyseus/ws-transport";

const FIELD_SIZE = 1600;

Encoder.BUFFER_SIZE = 256 * 1024; // Colyseus encodes a state twice if it does not fit.

const Entity = schema(
  { x: t.number(), y: t.number(), dx: t.number(), dy: t.number(), health: t.number(), kind: t.string() },
  "Entity",
);
const World = schema({ tick: t.number(), players: t.map(Entity), sheep: t.map(Entity) }, "World");

function createEntity(number, kind) {
  const x = (number * 613) % FIELD_SIZE;
  const y = (number * number * 389) % FIELD_SIZE;
  return new Entity({ x, y, dx: 1 + (number % 7), dy: 1 + (number % 5), health: 100, kind });
}

class Field extends Room {
  maxClients = 8;

  onCreate({ entities, moving }) {
    this.state = new World({ tick: 0 });
    for (let number = 0; number < entities; number++) {
      this.state.sheep.set(String(number), createEntity(number, "sheep"));
    }
    this.moving = [...this.state.sheep.values()].slice(0, moving);

    // One patch follows each step, as on relay. This also saves Colyseus a second timer.
    this.setRate(1);
    this.patchRate = null;
    this.onMessage("rate", (client, rate) => this.setRate(rate));
    this.onMessage("steer", (client, direction) => this.steer(client, direction));
  }

  onJoin(client) {
    this.state.players.set(client.sessionId, createEntity(this.state.players.size, "player"));
  }

  setRate(rate) {
    this.setTimestep(() => this.step(), 1000 / rate);
  }

  steer(client, { dx, dy }) {
    if (!Number.isInteger(dx) || !Number.isInteger(dy)) return;
    const entity = this.state.players.get(client.sessionId);
    entity.dx = dx;
    entity.dy = dy;
  }

  step() {
    this.state.tick += 1;
    for (const entity of [...this.state.players.values(), ...this.moving]) {
      entity.x = (entity.x + entity.dx) % FIELD_SIZE;
      entity.y = (entity.y + entity.dy) % FIELD_SIZE;
    }
    this.broadcastPatch();
  }
}

const server = new Server({ transport: new WebSocketTransport(), greet: false });
server.define("field", Field);
await server.listen(Number(process.argv[2]), "127.0.0.1");
