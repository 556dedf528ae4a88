// The newest events of the cell, of an endpoint or of one object.
import type { JSX } from "preact";
import type { Api, Query } from "../api";
import { useData } from "../live";
import { Badge, Card, Empty, Link, Loaded, Time } from "./basics";

const KINDS_WITH_PAGES = ["cluster", "host", "datastore", "endpoint", "container-vm"];

export function Events({ query, title = "Recent events" }: { query?: Query; title?: string }): JSX.Element {
  const page = useData<Api["EventPageView"]>("/v1/events", { newest: true, limit: 8, ...query });
  const row = (event: Api["EventView"]) => (
    <li>
      <Badge state={event.phase?.replace(/^created$/, "ready") ?? event.what.replace(/^created$/, "added")} />
      <span>
        {!query?.object && <Subject event={event} />}
        {event.detail && <span class="muted"> {event.detail.replaceAll("-", " ")}</span>}
      </span>
      <Time at={event.at_ms} />
    </li>
  );
  return (
    <Card title={title}>
      <Loaded from={page}>
        {({ items }) => (items.length ? <ol class="rows">{[...items].reverse().map(row)}</ol> : <Empty>No recent events.</Empty>)}
      </Loaded>
    </Card>
  );
}

function Subject({ event }: { event: Api["EventView"] }): JSX.Element {
  const target = event.kind === "container-vm" ? event.id : event.name;
  const hasPage = event.name && KINDS_WITH_PAGES.includes(event.kind);
  return (
    <>
      <span class="muted">{event.kind.replace("-vm", " VM")} </span>
      <Link kind={`${event.kind}s`} name={hasPage ? target : null}>{event.name ?? event.id.slice(0, 19)}</Link>
    </>
  );
}
