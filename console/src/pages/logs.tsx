// The last lines of a container's output. The view scrolls to new lines unless the user has scrolled up.
import type { JSX } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { type Api, v1 } from "../api";
import { clock } from "../format";
import { useData } from "../live";
import { Card, Empty, Loaded } from "../ui/basics";

const INTERVAL_MS = 2_000;
const ESCAPE = String.fromCharCode(27);
const TERMINAL_SEQUENCE = new RegExp(`${ESCAPE}\\[[0-9;?]*[A-Za-z]`, "g");

/** Strips ANSI escape sequences, and replaces other control characters except tab with U+FFFD. */
function sanitize(text: string): string {
  return text.replace(TERMINAL_SEQUENCE, "").replace(/(?!\t)[\p{Cc}\p{Bidi_Control}]/gu, "\uFFFD");
}

export function Logs({ id }: { id: string }): JSX.Element {
  const [tail, setTail] = useState(200);
  const logs = useData<Api["LogsView"]>(v1`/container-vms/${id}/logs`, { tail }, INTERVAL_MS);
  const view = useRef<HTMLPreElement>(null);
  const isAtEnd = useRef(true);
  useLayoutEffect(() => void (isAtEnd.current && view.current?.scrollTo(0, view.current.scrollHeight)), [logs.data]);
  const onScroll = ({ currentTarget: it }: JSX.TargetedEvent<HTMLPreElement>) => {
    isAtEnd.current = it.scrollHeight - it.scrollTop - it.clientHeight < 8;
  };
  const length = (
    <select aria-label="Number of lines" value={tail} onChange={(event) => setTail(Number(event.currentTarget.value))}>
      {[200, 1000, 5000].map((lines) => <option value={lines}>Last {lines} lines</option>)}
    </select>
  );
  return (
    <Card title="Logs" aside={length}>
      <Loaded from={logs}>
        {({ lines, truncated }) =>
          lines.length === 0 ? <Empty>No output yet.</Empty> : (
            <pre class="logs" ref={view} onScroll={onScroll} tabIndex={0}>
              {lines.map((line) => <div class={line.stream}><time>{clock(line.at_ms)}</time><span>{sanitize(line.text)}</span></div>)}
              {truncated && <div>Long lines are cut. Use docker logs to read them.</div>}
            </pre>
          )
        }
      </Loaded>
    </Card>
  );
}
