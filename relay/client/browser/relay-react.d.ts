import type { ReactElement, ReactNode } from "react";
import type { Client, Incoming, Member, Options, StoredEvent, SubscribeOptions, TypedClient, Value } from "./relay.js";

/** The provider's props, which are the options of `connect`. */
export interface ProviderProps extends Options {
  url: string | string[];
  children?: ReactNode;
}

/** The state of the provider's connection. */
export interface Connection {
  client: Client;
  status: "connecting" | "connected" | "reconnecting" | "closed";
  /** Why the status is `closed`, unless the application closed the client. */
  error?: Error;
  /** Replaces the client with a new one. Only a `closed` client needs this; others reconnect automatically. */
  reconnect(): void;
}

/** The options that all channel hooks accept. */
export interface ChannelOptions {
  /** A subscription token for a private channel, or a function that is called for one again before each expires. */
  token?: string | ((channel: string) => string | Promise<string>);
}

/** The state that all channel hooks return. */
export interface ChannelState {
  /** Whether the server has confirmed the subscription and has not ended it. */
  subscribed: boolean;
  /** Why subscribing or loading failed, or why the server ended the subscription. */
  error?: Error;
}

/** The result of `useHistory`. */
export interface HistoryState<T = Value> extends ChannelState {
  /** The loaded and live events, oldest first, without gaps or duplicates. */
  events: StoredEvent<T>[];
  /** Whether a page is being loaded, including the first. */
  loading: boolean;
  /** Whether there may be older events. */
  hasMore: boolean;
  /** Loads the next page of older events. It never rejects; a failure is reported in `error`. */
  loadMore(): Promise<void>;
}

/**
 * Connects while it is mounted, and provides the client to the hooks. It reconnects when a prop changes, except for a
 * function or a renewed token. On a server, it renders its children with the status `connecting` and does not connect.
 */
export function RelayProvider(props: ProviderProps): ReactElement | null;
/**
 * Returns the provider's client. Requests that are made before it has connected are sent when it connects. With the
 * type parameter `Paths`, the client is a `TypedClient`.
 */
export function useRelay<Paths = unknown>(): unknown extends Paths ? Client : TypedClient<Paths>;
/** Returns the state of the connection. */
export function useConnection(): Connection;
/** Calls `onEvent` for each publication to a channel or pattern. A null `channel` subscribes to nothing. */
export function useSubscription<T = Value>(channel: string | null | undefined, onEvent: (event: Incoming<T>) => void,
  options?: ChannelOptions & Pick<SubscribeOptions, "tags" | "maxRate" | "latest" | "skipOwn" | "group">): ChannelState;
/**
 * Returns the newest `pageSize` (by default 50) events of a channel with history, followed by live ones. Beyond
 * `eventsMax` (by default 1,000), each live event displaces the oldest, which `loadMore` can load again.
 *
 * With `since: 0`, it returns every event from the channel's first, and displaces none. It sets `error` if some are no
 * longer stored, or if there are more than `eventsMax`, which is then 20,000 by default.
 */
export function useHistory<T = Value>(channel: string | null | undefined,
  options?: ChannelOptions & { since?: 0; pageSize?: number; eventsMax?: number }): HistoryState<T>;
/**
 * Returns a channel's current members. A user with several sessions appears once for each. When `role` or `info`
 * changes, the other members see the new value. `members` is null if there were more than the node lists.
 */
export function usePresence<Info = Value>(channel: string | null | undefined,
  options?: ChannelOptions & { role?: string; info?: Info }): ChannelState & { members: Member<Info>[] | null; memberCount: number };
