// Keeps pages up to date. When the event stream reports a change, each visible component
// repeats its own request. The console never holds a copy of the fleet.
import { useEffect, useState } from "preact/hooks";
import { type ApiError, type Query, asApiError, get, send, withQuery } from "./api";
import { Store } from "./store";

export type Connection = "connecting" | "live" | "no-leader" | "disconnected";

/** Idle timeout of the event stream. The API sends a heartbeat every 10 seconds. */
const IDLE_TIMEOUT_MS = 25_000;
const RECONNECT_MS = 1_000;
const READY_INTERVAL_MS = 3_000;
const REFRESH_MIN_MS = 500;
/** Fallback polling interval: volume changes and migration progress produce no events. */
const REFRESH_MAX_MS = 5_000;

export const connection = new Store<Connection>("connecting");
const changes = new Store(0);

export function refreshAll(): void {
  changes.set(changes.value + 1);
}

export function pause(ms: number): Promise<void> {
  return new Promise((resolve) => setTimeout(resolve, ms));
}

export function waitUntilVisible(): Promise<unknown> {
  if (!document.hidden) return Promise.resolve();
  return new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
}

/** Reads the event stream until `stop` aborts. A hidden tab closes the stream, because browsers limit connections. */
export async function follow(stop: AbortSignal): Promise<void> {
  while (!stop.aborted) {
    await waitUntilVisible();
    const attempt = new AbortController();
    const end = () => attempt.abort();
    stop.addEventListener("abort", end, { signal: attempt.signal });
    document.addEventListener("visibilitychange", end, { signal: attempt.signal });
    await readStream(attempt).catch(() => {
      if (!stop.aborted && !document.hidden) connection.set("disconnected");
    });
    attempt.abort();
    await pause(RECONNECT_MS);
  }
}

async function readStream(attempt: AbortController): Promise<void> {
  const { signal } = attempt;
  let watchdog = setTimeout(() => attempt.abort(), IDLE_TIMEOUT_MS);
  const headers = { Accept: "text/event-stream" };
  const response = await send("/v1/events?consistency=stale", { headers, signal });
  void watchLeader(signal);
  refreshAll();
  const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
  for (let chunk = await reader?.read(); chunk && !chunk.done; chunk = await reader?.read()) {
    clearTimeout(watchdog);
    watchdog = setTimeout(() => attempt.abort(), IDLE_TIMEOUT_MS);
    if (chunk.value.includes("event: revision")) refreshAll();
  }
}

async function watchLeader(stop: AbortSignal): Promise<void> {
  while (!stop.aborted) {
    const response = await fetch("/readyz", { signal: stop }).catch(() => null);
    if (!stop.aborted) connection.set(response ? (response.ok ? "live" : "no-leader") : "disconnected");
    await pause(READY_INTERVAL_MS);
  }
}

/** The state of a request. After a failed refresh, both the previous data and the error are set. */
export interface Loading<T> {
  data?: T;
  error?: ApiError;
}

/** Fetches `path`, and refetches it after each change, or every `intervalMs` if that is set. */
export function useData<T>(path: string | null, query: Query = {}, intervalMs?: number): Loading<T> {
  const key = path && withQuery(path, query);
  const [state, setState] = useState<Loading<T> & { key?: string | null }>({});
  useEffect(() => {
    if (!path) return;
    let isActive = true;
    let wake = () => {};
    const unsubscribe = changes.subscribe(() => wake());
    void (async () => {
      let data: T | undefined;
      while (isActive) {
        const [seenChanges, startedAt] = [changes.value, performance.now()];
        let error: ApiError | undefined;
        try {
          data = await get<T>(path, query);
        } catch (thrown) {
          error = asApiError(thrown);
          if (error.status === 404 || error.status === 403) data = undefined;
        }
        if (isActive) setState({ key, data, error });
        // Back off when the scheduler responds slowly.
        await pause(Math.max(intervalMs ?? REFRESH_MIN_MS, error ? 0 : Math.min(REFRESH_MAX_MS, 3 * (performance.now() - startedAt))));
        if (!intervalMs && seenChanges === changes.value) {
          await Promise.race([pause(REFRESH_MAX_MS), new Promise<void>((resolve) => (wake = resolve))]);
        }
        await waitUntilVisible();
      }
    })();
    return () => {
      isActive = false;
      unsubscribe();
    };
  }, [key]);
  return state.key === key ? state : {};
}
