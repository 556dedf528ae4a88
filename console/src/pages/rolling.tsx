// The card of a cluster's rolling maintenance: its progress, and the buttons to pause, resume and cancel it.
import type { JSX } from "preact";
import { type Api, post, v1 } from "../api";
import { plural } from "../format";
import { useData } from "../live";
import { useRights } from "../session";
import { Action } from "../ui/action";
import { Badge, Card, Link, Loaded, Notice, Table, Time } from "../ui/basics";

export function RollingMaintenance({ cluster }: { cluster: string }): JSX.Element {
  const path = v1`/clusters/${cluster}/rolling-maintenance`;
  const rolling = useData<Api["RollingView"]>(path);
  const { operates } = useRights();
  const state = rolling.data?.state;
  const isHeld = state === "paused" || state === "stopped";
  const send = (url: string, body?: object) => async () => {
    const view = await post<Api["RollingView"]>(url, body, body ? "PATCH" : "POST");
    return `The maintenance is ${view.state}.`;
  };
  const of = `the maintenance of ${cluster}`;
  const actions = (
    <div class="filters">
      <Action verb="Pause" of={of} hidden={!operates || state !== "running"} run={send(path, { paused: true })}>
        <p>No further host is drained or handed to a tool. Claimed hosts still return to service.</p>
      </Action>
      <Action verb="Resume" of={of} hidden={!operates || !isHeld} run={send(path, { paused: false })}>
        <p>The maintenance continues, and its failed hosts are tried again.</p>
      </Action>
      <Action verb="End" of={of} danger hidden={!operates || !(isHeld || state === "running")} run={send(`${path}/cancel`)}>
        <p>The maintenance is cancelled. Hosts that no tool has claimed return to service.</p>
      </Action>
    </div>
  );
  return (
    <Card title="Rolling maintenance" aside={actions}>
      <Loaded from={rolling}>
        {({ state, reason, hosts, parallel }) => (
          <>
            {reason && <Notice tone="bad">Stopped: {reason}</Notice>}
            <p class="muted">
              <Badge state={state} /> {hosts.filter((it) => it.phase === "done").length} of {plural(hosts.length, "host")} done, at most {parallel} at once.
            </p>
            <Table
              rows={hosts.filter((it) => it.phase !== "done" && it.phase !== "pending")}
              empty="It holds no host out of service."
              columns={{
                Host: (it) => <Link kind="hosts" name={it.host} />,
                Phase: (it) => <Badge state={it.phase} />,
                Since: (it) => <Time at={it.since_ms} />,
                Details: (it) => it.reason ?? it.worker,
              }}
            />
          </>
        )}
      </Loaded>
    </Card>
  );
}
