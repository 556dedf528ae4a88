// Follows a container's output, and keeps its last lines across reconnections and restarts.
import { useEffect, useMemo, useState } from "preact/hooks";
import { type Api, type ApiError, asApiError, v1, withQuery } from "./api";
import { pause, waitUntilVisible } from "./live";
import { events } from "./sse";

export type Line = Api["LogLineView"] & { number: number };

interface Log {
  lines: Line[];
  status: "connecting" | "following" | "reconnecting" | "ended";
  error?: ApiError;
}

const RECONNECT_MS = 2_000;
const RENDER_MS = 100;

export function useLog(vm: Api["ContainerVmView"], tail: number): Log {
  const log = useMemo<Log>(() => ({ lines: [], status: "connecting" }), [vm.id, tail]);
  const [, setRenders] = useState(0);
  useEffect(() => {
    const stop = new AbortController();
    let timer: ReturnType<typeof setTimeout> | undefined;
    const changed = () => {
      timer ??= setTimeout(() => {
        timer = undefined;
        setRenders((renders) => renders + 1);
      }, RENDER_MS);
    };
    void (async () => {
      for (await waitUntilVisible(); !stop.signal.aborted; await waitUntilVisible()) {
        // A hidden tab closes the stream, because browsers limit connections.
        const attempt = new AbortController();
        stop.signal.addEventListener("abort", () => attempt.abort(), { signal: attempt.signal });
        document.addEventListener("visibilitychange", () => attempt.abort(), { signal: attempt.signal });
        const outcome = await read(vm.id, tail, log, attempt.signal, changed).catch(asApiError);
        const wasAborted = attempt.signal.aborted;
        attempt.abort();
        if (wasAborted) continue;
        log.status = outcome === "ended" ? "ended" : "reconnecting";
        log.error = typeof outcome === "string" ? undefined : outcome;
        changed();
        if (outcome === "ended" && vm.state.phase !== "running") return;
        await pause(RECONNECT_MS);
      }
    })();
    return () => stop.abort();
  }, [log, vm.epoch, vm.state.phase, vm.restart_count]);
  return log;
}

async function read(id: string, tail: number, log: Log, signal: AbortSignal, changed: () => void): Promise<"ended" | "cut"> {
  // The stream resumes at the last line's millisecond, so it repeats the lines of that millisecond.
  const since = log.lines.at(-1)?.at_ms;
  const repeated = log.lines.filter((line) => line.at_ms === since);
  const url = withQuery(v1`/container-vms/${id}/logs`, { follow: true, tail, since_ms: since, consistency: "stale" });
  const onOpen = () => {
    log.status = "following";
    log.error = undefined;
    changed();
  };
  for await (const [event, data] of events(url, { signal }, onOpen)) {
    if (signal.aborted) break;
    if (event === "end") return "ended";
    if (event !== "line") continue;
    const line: Api["LogLineView"] = JSON.parse(data);
    const index = repeated.findIndex((it) => it.at_ms === line.at_ms && it.stream === line.stream && it.text === line.text);
    if (index >= 0) {
      repeated.splice(index, 1);
      continue;
    }
    log.lines.push({ ...line, number: (log.lines.at(-1)?.number ?? 0) + 1 });
    if (log.lines.length > tail) log.lines.shift();
    changed();
  }
  return "cut";
}
