// The overview page: health, capacity by cluster, problems that need attention, and risks.
import type { ComponentChildren, JSX } from "preact";
import { useContext } from "preact/hooks";
import { type Api, v1 } from "../api";
import { bytes, count, cpus, plural, sentence, sum, tally } from "../format";
import { useData } from "../live";
import { href } from "../router";
import { Caller } from "../session";
import { Badge, Card, Empty, Link, Loaded, Meter, Page, Table, type Tone } from "../ui/basics";
import { Events } from "../ui/events";
import { Quotas } from "./endpoint";

const CLUSTERS_MAX = 12;
const RISKS_MAX = 10;
const AFFECTED_MAX = 3;

export function Overview(): JSX.Element {
  const endpoint = useContext(Caller)?.endpoint;
  const overview = useData<Api["OverviewView"]>("/v1/overview");
  const replicas = useData<Api["ReplicasView"]>(endpoint ? null : "/v1/replicas");
  const own = useData<Api["EndpointView"]>(endpoint ? v1`/endpoints/${endpoint}` : null).data;
  return (
    <Page title="Overview">
      <Loaded from={overview}>
        {(view) => (
          <>
            <div class="stats">
              <Health view={view} />
              {!endpoint && <Schedulers view={replicas.error ? undefined : replicas.data} />}
              {!endpoint && <Stat title="Hosts" link={href("hosts")} value={count(sum(view.hosts))}>{tally(view.hosts)}</Stat>}
              <Stat title="Container VMs" link={href("container-vms")} value={count(sum(view.container_vms))}>
                {tally({ ...view.container_vms, migrating: view.migrations })}
              </Stat>
            </div>
            {own && <Quotas endpoint={own} />}
            {!endpoint && <Capacity clusters={view.clusters} />}
            <div class="halves">
              <Attention view={view} />
              <Events />
            </div>
            <Risks />
          </>
        )}
      </Loaded>
    </Page>
  );
}

function Stat(props: { title: string; value: string; link?: string; tone?: Tone; children: ComponentChildren }): JSX.Element {
  return (
    <section class={`card stat ${props.tone ?? ""}`} aria-label={props.title}>
      <h2>{props.link ? <a href={props.link}>{props.title}</a> : props.title}</h2>
      <strong>{props.value}</strong>
      <span class="muted">{props.children}</span>
    </section>
  );
}

function Health({ view }: { view: Api["OverviewView"] }): JSX.Element {
  const worst = view.attention[0];
  const problems = plural(view.attention.length + view.attention_omitted, "problem");
  if (!worst) return <Stat title="Health" value="Healthy" tone="good">no problems</Stat>;
  return <Stat title="Health" value={worst.critical ? "Critical" : "Warning"} tone={worst.critical ? "bad" : "warn"}>{problems}</Stat>;
}

function Schedulers({ view }: { view?: Api["ReplicasView"] }): JSX.Element {
  const up = view?.items.filter((member) => member.running || member.role === "leader").length;
  const value = view?.leader ? `${up} of ${view.items.length}` : "–";
  return <Stat title="Schedulers" value={value}>{view && (view.leader ? `scheduler ${view.leader} leads` : "no leader")}</Stat>;
}

function Capacity({ clusters }: { clusters: Api["ClusterSummaryView"][] }): JSX.Element {
  const isTruncated = clusters.length > CLUSTERS_MAX;
  const memoryUtilization = (it: Api["ClusterSummaryView"]) => it.allocated.memory_bytes / Math.max(1, it.allocatable.memory_bytes);
  const rows = isTruncated ? [...clusters].sort((a, b) => memoryUtilization(b) - memoryUtilization(a)).slice(0, CLUSTERS_MAX) : clusters;
  const aside = isTruncated && <a href={href("clusters")}>The {CLUSTERS_MAX} fullest of {plural(clusters.length, "cluster")}</a>;
  return (
    <Card title="Capacity by cluster" aside={aside}>
      <Table
        rows={rows}
        empty="No clusters."
        columns={{
          Cluster: (it) => <Link kind="clusters" name={it.name} />,
          Hosts: (it) => tally(it.hosts) || "none",
          Placements: (it) => count(it.placed),
          "CPU, with overcommit": (it) => <Meter used={it.allocated.cpu_millis / 1000} limit={it.allocatable.cpu_millis / 1000} unit={count} />,
          Memory: (it) => <Meter used={it.allocated.memory_bytes} limit={it.allocatable.memory_bytes} unit={bytes} />,
          "Free if a host fails": ({ headroom }) => {
            if (!headroom) return <span class="muted">no other host</span>;
            const { cpu_millis, memory_bytes } = headroom;
            return cpu_millis < 0 || memory_bytes < 0 ? "none" : `${cpus(cpu_millis)}, ${bytes(memory_bytes)}`;
          },
        }}
      />
    </Card>
  );
}

function Attention({ view }: { view: Api["OverviewView"] }): JSX.Element {
  const row = (item: Api["AttentionView"]) => (
    <li>
      <Badge state={item.critical ? "critical" : "warning"} />
      <span>
        {item.kind !== "cell" && <><span class="muted">{item.kind.replace("-vm", " VM")} </span><Link kind={`${item.kind}s`} name={["rule", "hold", "placement"].includes(item.kind) ? null : item.name}>{item.name}</Link><br /></>}
        {sentence(item.summary).replaceAll("`", "")}
      </span>
    </li>
  );
  return (
    <Card title="Needs attention">
      {view.attention.length ? <ul class="rows">{view.attention.map(row)}</ul> : <Empty>Nothing needs attention.</Empty>}
      {view.attention_omitted > 0 && <Empty>And {count(view.attention_omitted)} more.</Empty>}
    </Card>
  );
}

function Risks(): JSX.Element {
  const { data, error } = useData<Api["RisksView"]>("/v1/risks");
  const all = error ? undefined : data?.items;
  const row = (risk: Api["RiskView"]) => (
    <li key={risk.id}>
      <span class={risk.accepted ? "badge" : "badge warn"}>{risk.accepted ? "accepted" : "open"}</span>
      <span>
        <span class="muted">{risk.id} </span>
        {risk.affected.slice(0, AFFECTED_MAX).join(", ")}
        {risk.count > AFFECTED_MAX && ` and ${count(risk.count - AFFECTED_MAX)} more`}<br />
        {sentence(risk.summary)}<br />
        <span class="muted">{sentence(risk.remedy).replaceAll("`", "")}</span>
      </span>
    </li>
  );
  return (
    <Card title="Risks">
      {all?.length ? <ul class="rows">{all.slice(0, RISKS_MAX).map(row)}</ul> : <Empty>{all ? "No risks." : "The risks are not known yet."}</Empty>}
      {all && all.length > RISKS_MAX && <Empty>And {count(all.length - RISKS_MAX)} more.</Empty>}
    </Card>
  );
}
