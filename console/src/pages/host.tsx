// The host page: resources, container VMs, failure simulation and drain.
import type { JSX } from "preact";
import { useEffect, useState } from "preact/hooks";
import { type Api, asApiError, get, post, v1 } from "../api";
import { bytes, cpus, plural } from "../format";
import { type Loading, pause, useData } from "../live";
import { useParameter } from "../router";
import { useRights } from "../session";
import { Action, type Progress } from "../ui/action";
import { Badge, Card, Facts, Link, Loaded, Meter, Notice, Page, Table, Time, tone } from "../ui/basics";
import { Events } from "../ui/events";
import { ContainerVms, Datastores } from "../ui/lists";
import { NewRisks } from "./protection";

export function Host({ name }: { name: string }): JSX.Element {
  const host = useData<Api["HostView"]>(v1`/hosts/${name}`);
  const view = host.data;
  return (
    <Page title={view?.name ?? name} parent={["hosts", "Hosts"]} badge={view && <Badge state={view.condition} />} actions={view && <Actions host={view} />}>
      <Loaded from={host}>{(view) => <Details host={view} />}</Loaded>
    </Page>
  );
}

function Details({ host }: { host: Api["HostView"] }): JSX.Element {
  const labels = Object.entries(host.labels ?? {}).filter(([name]) => !name.startsWith("berth."));
  return (
    <>
      {host.incident && (
        <Notice tone={tone(host.condition)}>This host has an open <Link kind="incidents" name={host.incident}>incident, number {host.incident}</Link>.</Notice>
      )}
      {host.cpu_mismatch && <Notice tone="warn">{host.cpu_mismatch}</Notice>}
      <div class="halves">
        <Card title="Details">
          <Facts
            of={{
              Cluster: <Link kind="clusters" name={host.cluster} />,
              [host.state === "silent" ? "Unresponsive" : "Connected"]: <Time at={host.state_since_ms} />,
              Address: host.stream_address,
              "Fault domain": host.domain.map((it) => `${it.level} ${it.name}`).join(", "),
              Hypervisor: host.accelerator === "simulated" ? "simulated" : `${host.hypervisor}, ${host.accelerator.toUpperCase()}`,
              Fencing: host.fences,
              Version: `berth ${host.build}, Linux ${host.kernel}`,
              Labels: labels.map(([name, value]) => `${name}=${value}`).join(", "),
            }}
          />
        </Card>
        <Card title="Allocation">
          <Meter label="CPU, of physical capacity" used={host.charged.cpu_millis} limit={host.capacity.cpu_millis} unit={cpus} isSoft />
          <Meter label="Memory, of physical capacity" used={host.charged.memory_bytes} limit={host.capacity.memory_bytes} unit={bytes} isSoft />
          <Meter label="Reserved memory" used={host.reserved_memory_bytes} limit={host.capacity.memory_bytes} unit={bytes} />
        </Card>
      </div>
      <Card title="Container VMs"><ContainerVms query={{ host: host.name, limit: 10 }} without={["Host", "Cluster"]} empty="No container VMs are on this host." /></Card>
      {host.state === "connected" && <WhatIf host={host.name} />}
      <div class="halves">
        <Card title="Datastores"><Datastores query={{ host: host.name, limit: 10 }} without={["Class"]} /></Card>
        <Events query={{ object: host.id }} />
      </div>
    </>
  );
}

function WhatIf({ host }: { host: string }): JSX.Element {
  const [requested, setRequested] = useParameter("what-if");
  const [result, setResult] = useState<Loading<Api["WhatIfView"]>>({});
  const simulate = () => {
    setResult({});
    post<Api["WhatIfView"]>("/v1/what-if", { lose: [host] }).then(
      (data) => setResult({ data }),
      (error) => setResult({ error: asApiError(error) }),
    );
  };
  useEffect(() => void (requested && simulate()), [requested]);
  const button = <button onClick={() => (requested ? simulate() : setRequested("true"))}>{requested ? "Simulate again" : "Simulate"}</button>;
  return (
    <Card title="What if this host fails?" aside={button}>
      {!requested && <p class="muted">Shows where each container VM would restart. Nothing is changed.</p>}
      {requested && (
        <Loaded from={result}>
          {({ moves, placed, refused }) => (
            <>
              <Notice tone={refused ? "bad" : "good"}>{placed} of {plural(moves.length, "placement")} would find another host.</Notice>
              <Table
                rows={moves}
                empty="Nothing is placed on this host."
                columns={{
                  Name: (move) => <Link kind="container-vms" name={move.kind === "container-vm" ? move.id : null}>{move.name ?? move.id}</Link>,
                  "Would go to": (move) => (move.to ? <Link kind="hosts" name={move.to.host} /> : `Nowhere: ${move.explanation?.summary}`),
                }}
              />
            </>
          )}
        </Loaded>
      )}
    </Card>
  );
}

function Actions({ host }: { host: Api["HostView"] }): JSX.Element | null {
  const path = v1`/hosts/${host.name}`;
  const undrain = async () => {
    await post(path, { maintenance: false }, "PATCH");
    return `${host.name} is back in service.`;
  };
  if (!useRights().operates) return null;
  return (
    <>
      <Action verb="Undrain" of={host.name} hidden={!host.maintenance} run={undrain}>
        <p>The host leaves maintenance and takes container VMs again.</p>
      </Action>
      <Action verb="Drain" of={host.name} danger hidden={host.maintenance && host.placed === 0} run={(progress) => drain(host.name, progress)}>
        <p>Its container VMs migrate to other hosts, and nothing new is placed on it until you undrain it.</p>
        <DrainPreview host={host.name} />
        <NewRisks of={{ kind: "drain", hosts: [host.name] }} />
      </Action>
    </>
  );
}

function DrainPreview({ host }: { host: string }): JSX.Element {
  return <Loaded from={useData<Api["HostDrainView"]>(v1`/hosts/${host}/drain`, {}, 10_000)}>{({ left }) => <DrainTable vms={left} isPreview />}</Loaded>;
}

function DrainTable({ vms, isPreview }: { vms: Api["LeavingView"][]; isPreview?: boolean }): JSX.Element {
  return (
    <Table<Api["LeavingView"]>
      rows={vms}
      empty="No container VMs are running on it."
      columns={{
        "Container VM": (vm) => vm.name,
        ...(!isPreview && { State: (vm) => <Badge state={vm.state} /> }),
        Detail: (vm) => [vm.to && `to ${vm.to}${vm.manner === "cold" ? ", with a restart" : ""}`, vm.why].filter(Boolean).join("; "),
      }}
    />
  );
}

async function drain(host: string, progress: Progress): Promise<string> {
  const path = v1`/hosts/${host}/drain`;
  let { left } = await post<Api["HostDrainView"]>(path);
  const total = left.length;
  while (left.length > 0 && progress.isWatched()) {
    progress.report(<><p>{left.length} of {plural(total, "container VM")} left.</p><DrainTable vms={left} /></>, 1 - left.length / total);
    await pause(500);
    ({ left } = await get<Api["HostDrainView"]>(path));
  }
  return `${host} is drained.`;
}
