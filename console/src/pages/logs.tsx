// The last lines of a container's output. The view scrolls to new lines unless the user has scrolled up.
import type { JSX } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import type { Api } from "../api";
import { clock } from "../format";
import { type Line, useLog } from "../log-stream";
import { Card, Empty, Failure } from "../ui/basics";

const STATUS = { connecting: "", following: "Following", reconnecting: "Reconnecting…", ended: "Not running" };
const ESCAPE = String.fromCharCode(27);
const TERMINAL_SEQUENCE = new RegExp(`${ESCAPE}\\[[0-9;?]*[A-Za-z]`, "g");

/** Strips ANSI escape sequences and a final carriage return, and replaces other control characters except tab with U+FFFD. */
function sanitize(text: string): string {
  return text.replace(/\r$/, "").replace(TERMINAL_SEQUENCE, "").replace(/(?!\t)[\p{Cc}\p{Bidi_Control}]/gu, "\uFFFD");
}

/** Preact skips an element that it has rendered before, so an update costs only the new lines. */
const rows = new WeakMap<Line, JSX.Element>();

function row(line: Line): JSX.Element {
  const element = rows.get(line) ?? <div key={line.number} class={line.stream}><time>{clock(line.at_ms)}</time><span>{sanitize(line.text)}</span></div>;
  rows.set(line, element);
  return element;
}

export function Logs({ vm }: { vm: Api["ContainerVmView"] }): JSX.Element {
  const [tail, setTail] = useState(200);
  const { lines, status, error } = useLog(vm, tail);
  const view = useRef<HTMLPreElement>(null);
  const isAtEnd = useRef(true);
  useLayoutEffect(() => {
    if (!view.current) isAtEnd.current = true;
    else if (isAtEnd.current) view.current.scrollTo(0, view.current.scrollHeight);
  }, [lines.at(-1)]);
  const onScroll = ({ currentTarget: it }: JSX.TargetedEvent<HTMLPreElement>) => {
    isAtEnd.current = it.scrollHeight - it.scrollTop - it.clientHeight < 8;
  };
  const length = (
    <select aria-label="Number of lines" value={tail} onChange={(event) => setTail(Number(event.currentTarget.value))}>
      {[200, 1000, 5000].map((lines) => <option value={lines}>Last {lines} lines</option>)}
    </select>
  );
  return (
    <Card title="Logs" aside={<div class="actions"><span class="muted">{!error && STATUS[status]}</span>{length}</div>}>
      {error && error.status > 0 && <Failure error={error} />}
      {lines.length > 0 && <pre class="logs" ref={view} onScroll={onScroll} tabIndex={0}>{lines.map(row)}</pre>}
      {lines.length === 0 && !error && (status === "connecting" ? <p class="empty" aria-busy="true">Loading…</p> : <Empty>No output yet.</Empty>)}
    </Card>
  );
}
