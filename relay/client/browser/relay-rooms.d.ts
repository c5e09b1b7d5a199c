import type { Client, Value } from "./relay.js";

export type Properties = Record<string, string | number | boolean | null>;
export type Reason = "left" | "kicked" | "expired" | "closed" | "replaced" | "lost";

export interface JoinOptions {
  /** What the room must have; a new one gets them. */
  properties?: Properties;
  /** For the room's `admit`. */
  info?: Value;
  onState?(state: Value): void;
  onEvent?(name: string, value: Value): void;
  onLeft?(reason: Reason): void;
}

export interface Joined {
  readonly name: string;
  /** One's own id in the room. */
  readonly member: string;
  /** Takes up the seat while it is held, as after a reload of the page. */
  readonly key: string;
  /** Lets others into a private room. */
  readonly code: string;
  readonly spectator: boolean;
  /** States a second. */
  readonly rate: number;
  readonly properties: Properties;
  /** The newest; not to be changed. */
  readonly state: Value;
  readonly tick: number;
  /** The number of the last input that `state` follows from. */
  readonly taken: number;
  /** Why the seat has ended; empty while it lasts. */
  readonly reason: Reason | "";
  /** The room's time, in seconds, of a state that would arrive at this moment. */
  now(): number;
  /** The states before and after `now() - delayS`, and how far between them that is, from 0 to 1. */
  around(delayS: number): { before: Value; after: Value; part: number };
  /** The room gets this, or a newer one. Returns its number. */
  input(value: Value): number;
  ask(name: string, value?: Value): Promise<Value>;
  leave(): Promise<void>;
}

export interface Listed {
  room: string;
  players: number;
  seats: number;
  spectators: number;
  locked: boolean;
  properties: Properties;
}

/** The rooms of one client; make one for each. What joins resolves when the first state is there. */
export class Rooms {
  constructor(client: Client);
  joinOrCreate(room: string, options?: JoinOptions): Promise<Joined>;
  join(room: string, options?: JoinOptions & { code?: string; spectator?: boolean; key?: string }): Promise<Joined>;
  create(room: string, options?: JoinOptions & { private?: boolean }): Promise<Joined>;
  list(pattern: string, options?: { properties?: Properties }): Promise<Listed[]>;
}
