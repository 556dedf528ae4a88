// The incident page: the timeline of a host failure, and the recovery of each container VM.
import type { JSX } from "preact";
import { type Api, v1 } from "../api";
import { clock, duration, sentence } from "../format";
import { useData } from "../live";
import { Badge, Card, Facts, Link, Loaded, Page, Table, Time, type Tone } from "../ui/basics";

const MILESTONES: Record<string, Tone> = { found: "bad", silent: "warn", decided: "warn", fenced: "warn", removed: "quiet" };

export function Incident({ name }: { name: string }): JSX.Element {
  const incident = useData<Api["IncidentView"]>(v1`/incidents/${name}`);
  return (
    <Page title={`Incident ${name}`} parent={["incidents", "Incidents"]} badge={incident.data && <Badge state={incident.data.open ? "open" : "closed"} />}>
      <Loaded from={incident}>
        {(view) => (
          <>
            <div class="halves">
              <Card title="Timeline"><Timeline incident={view} /></Card>
              <Card title="Details">
                <Facts
                  of={{
                    Host: <Link kind="hosts" name={view.host} />,
                    Cluster: <Link kind="clusters" name={view.cluster} />,
                    Diagnosis: <Badge state={view.finding} />,
                    Began: <Time at={view.began_at_ms} />,
                    Lasted: view.ended_at_ms && duration(view.ended_at_ms - view.began_at_ms),
                    "Confirmed off by": view.off,
                    Evidence: view.evidence.length > 0 && view.evidence.map((it) => <div>{it.witness} reads its lease on {it.datastore} as {it.lease}</div>),
                  }}
                />
              </Card>
            </div>
            <Recovery incident={view} />
            {view.left.length > 0 && (
              <Card title="Not failed over">
                <Table rows={view.left} empty="" columns={{ "Container VM": (vm) => <Link kind="container-vms" name={vm.id}>{vm.name}</Link>, Reason: (vm) => vm.reason }} />
              </Card>
            )}
          </>
        )}
      </Loaded>
    </Page>
  );
}

function Timeline({ incident }: { incident: Api["IncidentView"] }): JSX.Element {
  return (
    <ol class="timeline">
      {incident.timeline.map(({ at_ms, what, summary }) => (
        <li class={MILESTONES[what] ?? "good"}>
          <span class="muted">{clock(at_ms)}{at_ms > incident.began_at_ms && `, after ${duration(at_ms - incident.began_at_ms)}`}</span>
          {sentence(summary)}
        </li>
      ))}
    </ol>
  );
}

function Recovery({ incident }: { incident: Api["IncidentView"] }): JSX.Element {
  const { began_at_ms: startMs, casualties } = incident;
  const end = (vm: Api["CasualtyView"]) => vm.restarted_at_ms ?? (vm.fate === "ended" ? (vm.fenced_at_ms ?? vm.decided_at_ms) : Date.now());
  const longestMs = Math.max(1, ...casualties.map((vm) => end(vm) - startMs));
  const bar = (vm: Api["CasualtyView"]) => {
    const fenced = vm.fenced_at_ms ?? end(vm);
    const width = (ms: number) => ({ width: `${(100 * Math.max(0, ms)) / longestMs}%` });
    return (
      <div class="meter">
        <div class="muted">{duration(end(vm) - startMs)}</div>
        <div class="track"><i class="warn" style={width(fenced - startMs)} /><i class="busy" style={width(end(vm) - fenced)} /></div>
      </div>
    );
  };
  return (
    <Card title="Recovery" aside={<span class="legend"><Badge state="fencing" /><Badge state="restarting" /></span>}>
      <Table
        rows={casualties}
        empty="No container VM has been failed over."
        columns={{
          "Container VM": (vm) => <Link kind="container-vms" name={vm.id}>{vm.name}</Link>,
          State: (vm) => <><Badge state={vm.fate} /> {vm.waits} {vm.fresh_delta && "with an empty disk"}</>,
          "New host": (vm) => <Link kind="hosts" name={vm.restarted_on} />,
          "Time since detection": bar,
        }}
      />
    </Card>
  );
}
