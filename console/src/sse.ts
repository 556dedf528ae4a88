// Reads server-sent events with fetch, because EventSource cannot send a token.
import { type Api, ApiError, send } from "./api";

/** The API sends a heartbeat every 10 seconds. */
const IDLE_TIMEOUT_MS = 25_000;

export function problemError(problem: Api["ProblemView"]): ApiError {
  return new ApiError(problem.detail, problem.status, problem.explanation, problem.code);
}

/** Yields each event's name and JSON text. Throws on an `error` event, and returns if the stream ends or is cut. */
export async function* events(url: string, init: RequestInit, onOpen = () => {}): AsyncGenerator<[string, string]> {
  const response = await send(url, { ...init, headers: { ...init.headers, Accept: "text/event-stream" } });
  const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
  if (!reader) return;
  onOpen();
  const cancel = () => void reader.cancel().catch(() => {});
  try {
    for (let rest = ""; ; ) {
      const watchdog = setTimeout(cancel, IDLE_TIMEOUT_MS);
      const chunk = await reader.read().catch(() => null);
      clearTimeout(watchdog);
      if (!chunk || chunk.done) return;
      const blocks = (rest + chunk.value).split("\n\n");
      rest = blocks.pop() ?? "";
      for (const block of blocks) {
        const field = (name: string) => block.split("\n").find((line) => line.startsWith(name))?.slice(name.length).trim();
        const [event, data] = [field("event:"), field("data:")];
        if (event === "error" && data) throw problemError(JSON.parse(data));
        if (event && data) yield [event, data];
      }
    }
  } finally {
    cancel();
  }
}
