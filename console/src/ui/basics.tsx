// Basic components shared by all pages.
import type { ComponentChildren, JSX } from "preact";
import { useEffect } from "preact/hooks";
import type { Api, ApiError } from "../api";
import { ago, sentence } from "../format";
import type { Loading } from "../live";
import { href } from "../router";
import { useRights } from "../session";

export type Tone = "good" | "warn" | "bad" | "busy" | "quiet";
type Children = { children?: ComponentChildren };

const TONES: [Tone, string[]][] = [
  ["good", ["connected", "running", "ready", "moved", "migrated", "restarted", "recovered", "hold", "returned", "leader", "done", "healthy", "satisfied"]],
  ["busy", ["starting", "stopping", "going", "migrating", "moving", "leaving", "arriving", "recovering", "restarting", "queued", "migration-began", "draining", "working", "returning", "updating", "rolling-back", "converging"]],
  ["warn", ["pending", "waiting", "maintenance", "suspect", "silent", "agent-down", "partitioned", "unknown", "fencing", "refused", "held", "warning", "open", "paused", "unmet", "not-ready"]],
  ["bad", ["dead", "isolated", "unheard", "datastore-lost", "lost", "failed", "broken", "critical", "brake-engaged", "migration-failed", "host-fenced", "unreachable", "unhealthy", "violated", "degraded"]],
];

export function tone(state: string): Tone {
  return TONES.find(([, states]) => states.includes(state))?.[0] ?? "quiet";
}

export function Badge({ state }: { state: string }): JSX.Element {
  return <span class={`badge ${tone(state)}`}>{state.replaceAll("-", " ")}</span>;
}

interface PageProps extends Children {
  title: string;
  /** The kind and title of the list that the object belongs to. */
  parent?: [string, string];
  badge?: ComponentChildren;
  actions?: ComponentChildren;
}

export function Page({ title, parent, badge, actions, children }: PageProps): JSX.Element {
  useEffect(() => void (document.title = `${title} · berth`), [title]);
  return (
    <>
      <div class="heading">
        {parent && <a class="parent" href={href(parent[0])}>{parent[1]}</a>}
        <h1>{title}</h1>
        {badge}
        <div class="actions">{actions}</div>
      </div>
      {children}
    </>
  );
}

export function Card(props: Children & { title?: string; aside?: ComponentChildren }): JSX.Element {
  return (
    <section class="card" aria-label={props.title}>
      {props.title && <header><h2>{props.title}</h2>{props.aside}</header>}
      {props.children}
    </section>
  );
}

export function Empty({ children }: Children): JSX.Element {
  return <p class="empty">{children}</p>;
}

export function Notice({ tone, children }: Children & { tone: Tone }): JSX.Element {
  return <div class={`notice ${tone}`} role={tone === "bad" ? "alert" : "status"}>{children}</div>;
}

export function Failure({ error }: { error: ApiError }): JSX.Element {
  return (
    <Notice tone="bad">
      {sentence(error.message)}
      {error.explanation && <Refusals explanation={error.explanation} />}
    </Notice>
  );
}

export function Refusals({ explanation }: { explanation: Api["ExplanationView"] }): JSX.Element {
  return <ul>{explanation.hosts.slice(0, 10).map((it) => <li><b>{it.host}</b>: {it.reason}</li>)}</ul>;
}

/** Renders the data, a loading indicator or the error. A refresh without a response is left to the page-wide banner. */
export function Loaded<T>(props: { from: Loading<T>; children: (data: T) => ComponentChildren }): JSX.Element {
  const { data, error } = props.from;
  if (data === undefined) return error ? <Failure error={error} /> : <p class="empty" aria-busy="true">Loading…</p>;
  return <>{error && error.status > 0 && <Failure error={error} />}{props.children(data)}</>;
}

/** A list of names and values. Entries without a value are omitted. */
export function Facts({ of }: { of: Record<string, ComponentChildren> }): JSX.Element {
  const entries = Object.entries(of).filter(([, value]) => value || value === 0);
  return <dl>{entries.map(([name, value]) => <div key={name}><dt>{name}</dt><dd>{value}</dd></div>)}</dl>;
}

export function Labels({ of }: { of?: Record<string, string> }): JSX.Element | null {
  const labels = Object.entries(of ?? {});
  if (labels.length === 0) return null;
  return <Card title="Labels"><ul class="labels">{labels.map(([name, value]) => <li>{name}={value}</li>)}</ul></Card>;
}

interface MeterProps {
  label?: string;
  used: number;
  limit?: number | null;
  unit: (value: number) => string;
  /** The limit may be exceeded, so the bar never takes a warning colour. */
  isSoft?: boolean;
}

export function Meter({ label, used, limit, unit, isSoft }: MeterProps): JSX.Element {
  const share = limit ? used / limit : 0;
  const level = isSoft || share < 0.75 ? "busy" : share < 0.9 ? "warn" : "bad";
  // The unit is repeated except for CPUs: "3 of 4 CPUs", but "3 GiB of 4 GiB".
  const text = typeof limit === "number" ? `${unit(used).replace(/ CPUs?$/, "")} of ${unit(limit)}` : `${unit(used)}, no limit`;
  return (
    <div class="meter">
      <div>{label && <span>{label}</span>}<span class="muted">{text}</span></div>
      <div class="track" aria-hidden="true"><i class={level} style={{ width: `${Math.min(100, share * 100)}%` }} /></div>
    </div>
  );
}

export function Time({ at }: { at: number }): JSX.Element {
  const date = new Date(at);
  return <time dateTime={date.toISOString()} title={date.toLocaleString()}>{ago(at)}</time>;
}

const TENANT_KINDS = ["container-vms", "services", "volumes", "endpoints"];

/** A link to an object, or plain text if the user may not see its page. */
export function Link(props: Children & { kind: string; name?: string | number | null }): JSX.Element {
  const { kind, name, children } = props;
  const isVisible = useRights().seesCell || TENANT_KINDS.includes(kind);
  const hasPage = name && isVisible && !(kind === "endpoints" && name === "system");
  return hasPage ? <a href={href(kind, name)}>{children ?? name}</a> : <>{children ?? name ?? "–"}</>;
}

export type Columns<T> = Record<string, (row: T) => ComponentChildren>;

export function Table<T>({ columns, rows, empty }: { columns: Columns<T>; rows: T[]; empty: string }): JSX.Element {
  if (rows.length === 0) return <Empty>{empty}</Empty>;
  return (
    <div class="scroll">
      <table>
        <thead><tr>{Object.keys(columns).map((name) => <th scope="col">{name}</th>)}</tr></thead>
        <tbody>{rows.map((row) => <tr>{Object.values(columns).map((cell) => <td>{cell(row)}</td>)}</tr>)}</tbody>
      </table>
    </div>
  );
}
