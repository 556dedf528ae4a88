// The cluster page: host map, recent incidents and migrations, and balancing advice.
import type { JSX } from "preact";
import { type Api, ApiError, post, v1 } from "../api";
import { plural } from "../format";
import { useData } from "../live";
import { useParameter } from "../router";
import { useRights } from "../session";
import { Action } from "../ui/action";
import { Badge, Card, Link, Loaded, Notice, Page, Table } from "../ui/basics";
import { Incidents, Migrations } from "../ui/lists";
import { Paged, useNameFilter } from "../ui/paged";
import { ClusterMap } from "./map";
import { NewRisks } from "./protection";
import { RollingMaintenance } from "./rolling";

/** The cost of computing advice grows with the cluster, so it is polled rarely, and only on request for large clusters. */
const ADVICE_INTERVAL_MS = 10_000;
const ADVICE_HOSTS_MAX = 200;

export function Cluster({ name }: { name: string }): JSX.Element {
  const cluster = useData<Api["ClusterView"]>(v1`/clusters/${name}`);
  const availability = useData<Api["AvailabilityView"]>(v1`/clusters/${name}/availability`).data;
  const [filter, search] = useNameFilter();
  const [troubled, setTroubled] = useParameter("troubled");
  const view = cluster.data;
  const summary = view && `${plural(view.hosts, "host")}, ${plural(view.placed, "placement")}, strategy ${view.policy.strategy}${view.policy.failure_domain ? `, tolerates the loss of a ${view.policy.failure_domain}` : ""}`;
  const filters = (
    <div class="filters">
      <label><input type="checkbox" checked={!!troubled} onChange={() => setTroubled(troubled ? "" : "true")} /> Only hosts out of service</label>
      {filter}
    </div>
  );
  const empty = search || troubled ? "No host matches." : "This cluster has no hosts. Add one with berth join.";
  return (
    <Page title={view?.name ?? name} parent={["clusters", "Clusters"]} badge={<>{view?.draining && <Badge state="draining" />}<span class="muted">{summary}</span></>}>
      <Loaded from={cluster}>
        {({ hosts }) => (
          <>
            {availability?.braked_since_ms && <Notice tone="bad">Many hosts failed at once, so the brake has suspended failover. See <code>berth ha release-brake</code>.</Notice>}
            {availability?.policy.armed === false && <Notice tone="warn">Failover is disarmed. See <code>berth ha arm</code>.</Notice>}
            {view?.rolling_maintenance && <RollingMaintenance cluster={name} />}
            <Card title="Hosts and container VMs" aside={filters}>
              <Paged<Api["MapHostView"]> path={v1`/clusters/${name}/map`} query={{ limit: 24, search, troubled }}>
                {(page) => <ClusterMap hosts={page} empty={empty} />}
              </Paged>
            </Card>
            <div class="halves">
              <Card title="Migrations"><Migrations query={{ cluster: name, limit: 5 }} without={["Reason"]} /></Card>
              <Card title="Incidents"><Incidents query={{ cluster: name, limit: 5 }} without={["State"]} /></Card>
            </div>
            <Advice cluster={name} isCheap={hosts <= ADVICE_HOSTS_MAX} />
          </>
        )}
      </Loaded>
    </Page>
  );
}

function Advice({ cluster, isCheap }: { cluster: string; isCheap: boolean }): JSX.Element {
  const [requested, setRequested] = useParameter("advice");
  const { operates } = useRights();
  const path = v1`/clusters/${cluster}/balance`;
  const advice = useData<Api["AdviceView"]>(isCheap || requested ? path : null, {}, ADVICE_INTERVAL_MS);
  if (!isCheap && !requested) {
    return <Card title="Balancing advice" aside={<button onClick={() => setRequested("true")}>Compute</button>} />;
  }
  const moves = advice.data?.proposals.flatMap(({ moves, reason }) => moves.map((move) => ({ ...move, reason }))) ?? [];
  const run = async () => {
    const { proposals } = await post<Api["AdviceView"]>(path);
    const summary = `${plural(proposals.flatMap((it) => it.begun ?? []).length, "migration")} began.`;
    const refused = proposals.find((it) => it.refused)?.refused;
    if (refused) throw new ApiError(`${summary} The next was refused: ${refused}`, 409);
    return summary;
  };
  const apply = (
    <Action verb="Balance" of={cluster} hidden={!operates || moves.length === 0} run={run}>
      <p>The scheduler computes its advice again and starts those migrations.</p>
      <NewRisks of={{ kind: "balance", cluster }} />
    </Action>
  );
  const percent = (it: Api["ImbalanceView"]) => `CPU ${(it.cpu_millionths / 1e4).toFixed(1)}%, memory ${(it.memory_millionths / 1e4).toFixed(1)}%`;
  return (
    <Card title="Balancing advice" aside={apply}>
      <Loaded from={advice}>
        {({ before, after, mode }) => (
          <>
            <p class="muted">
              Imbalance between hosts: {percent(before)}. {moves.length > 0 && `After these migrations: ${percent(after)}.`} Balancing mode: {mode}.
            </p>
            <Table
              rows={moves}
              empty="No migration is worth its cost."
              columns={{
                "Container VM": (move) => <Link kind="container-vms" name={move.id}>{move.name}</Link>,
                Route: (move) => <><Link kind="hosts" name={move.from} /> → <Link kind="hosts" name={move.to} /></>,
                Reason: (move) => move.reason,
              }}
            />
          </>
        )}
      </Loaded>
    </Card>
  );
}
