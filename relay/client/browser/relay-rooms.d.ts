import type { Client, Value } from "./relay.js";

export type Properties = Record<string, string | number | boolean | null>;
export type Reason = "left" | "kicked" | "expired" | "closed" | "replaced" | "lost";

export interface JoinOptions<State = Value> {
  /** Properties that an existing room must have, or that a new room is given. */
  properties?: Properties;
  /** A JSON value for the room's `admit` method. */
  info?: Value;
  onState?(state: State): void;
  onEvent?(name: string, value: Value): void;
  onLeft?(reason: Reason): void;
}

/** The client's membership of a game room. */
export interface Joined<State = Value> {
  readonly name: string;
  /** This client's member ID in the room. */
  readonly member: string;
  /** The key for reclaiming this seat while it is reserved, for example after a page reload. */
  readonly key: string;
  /** The code with which others can join a private room. */
  readonly code: string;
  readonly spectator: boolean;
  /** The number of state updates per second. */
  readonly rate: number;
  readonly properties: Properties;
  /** The newest state. Do not modify it. */
  readonly state: State;
  readonly tick: number;
  /** How often play has gone back to a checkpoint. Each time adds 2³² to `tick`. */
  readonly rollbacks: number;
  /** The sequence number of the last input that `state` reflects. */
  readonly taken: number;
  /** Why the membership ended, or "" while it is active. */
  readonly reason: Reason | "";
  /** If `reason` is "closed", why the match was cut short, such as "shutdown". It is "" if the room has closed itself. */
  readonly interruption: string;
  /** Estimates the room time, in seconds, of a state that would arrive now. */
  now(): number;
  /** Returns the states before and after `now() - delayS`, and the interpolation factor between them, from 0 to 1. */
  around(delayS: number): { before: State; after: State; part: number };
  /** Sets the player's current input and returns its sequence number. The room receives it or a newer one. */
  input(value: Value): number;
  /** Calls the room's `asked` method and resolves with its result. It waits for the seat during a reconnect. */
  ask<Result = Value>(name: string, value?: Value): Promise<Result>;
  /** Leaves the room and frees the seat. */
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

/** The game room API. Create one instance per client. The methods that join resolve once the first state arrives. */
export class Rooms {
  constructor(client: Client);
  /** Joins the fullest room that matches the name or pattern and has a free seat, or else creates one. */
  joinOrCreate<State = Value>(room: string, options?: JoinOptions<State>): Promise<Joined<State>>;
  /** Joins an existing room. `code` opens a private room, and `key` claims a reserved seat. */
  join<State = Value>(room: string, options?: JoinOptions<State> & { code?: string; spectator?: boolean; key?: string }):
    Promise<Joined<State>>;
  /** Creates a room and joins it. Others can join a private room only with its name and code. */
  create<State = Value>(room: string, options?: JoinOptions<State> & { private?: boolean }):
    Promise<Joined<State>>;
  /** Lists the public rooms that match, fullest first. `incomplete` says that a node's rooms may be missing. */
  list(pattern: string, options?: { properties?: Properties }): Promise<Listed[] & { readonly incomplete?: boolean }>;
}
