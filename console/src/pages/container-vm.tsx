// The container VM page: state, placement reasons, usage, logs, a terminal, settings and actions.
import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { type Api, ApiError, type List, get, post, v1 } from "../api";
import { bytes, cpus, duration } from "../format";
import { pause, useData } from "../live";
import { useRights } from "../session";
import { Action, type Progress } from "../ui/action";
import { Badge, Card, Facts, Labels, Link, Loaded, Notice, Page, Refusals, Time } from "../ui/basics";
import { Events } from "../ui/events";
import { Volumes, vmState } from "../ui/lists";
import { useDebounced } from "../ui/paged";
import { Logs } from "./logs";
import { Protection } from "./protection";
import { Settings, healthCheck, restartPolicy } from "./settings";
import { Terminal } from "./terminal";
import { Usage } from "./usage";

type Vm = Api["ContainerVmView"];

export function ContainerVm({ name }: { name: string }): JSX.Element {
  const vm = useData<Vm>(v1`/container-vms/${name}`);
  const view = vm.data;
  return (
    <Page title={view?.name ?? name} parent={["container-vms", "Container VMs"]} badge={view && <Badge state={vmState(view)} />} actions={view && <Actions vm={view} />}>
      <Loaded from={vm}>{(view) => <Details key={view.id} vm={view} />}</Loaded>
    </Page>
  );
}

function Details({ vm }: { vm: Vm }): JSX.Element {
  const { state, demand, migration, last_loss: loss } = vm;
  const placement = useData<Api["PlacementReasonsView"]>(v1`/container-vms/${vm.id}/placement`);
  const refused = "refused" in state && state.refused;
  return (
    <>
      {vm.condition === "lost" && <Notice tone="bad">It is down, because its host is dead.</Notice>}
      {vm.condition === "unknown" && <Notice tone="warn">Its host is unresponsive, so it may be down.</Notice>}
      {migration && <Notice tone="busy">Migrating from {migration.from} to {migration.to}: {migration.reason}.</Notice>}
      {state.phase === "exited" && state.error && <Notice tone="bad">{state.error}</Notice>}
      <div class="halves">
        <Card title="Details">
          <Facts
            of={{
              ID: <code>{vm.id.slice(0, 12)}</code>,
              Endpoint: <Link kind="endpoints" name={vm.endpoint} />,
              Image: vm.image_reference,
              Command: <code>{[...vm.entrypoint, ...vm.command].join(" ")}</code>,
              Size: `${cpus(demand.cpu_millis)}, ${bytes(demand.memory_bytes)} memory, ${bytes(demand.disk_bytes)} disk`,
              Started: state.phase === "running" && <Time at={state.started_at_ms} />,
              Exited: state.phase === "exited" && <><Time at={state.finished_at_ms} /> with code {state.exit_code}{state.oom_killed && ", out of memory"}</>,
              Health: vm.health && state.phase === "running" && <Badge state={vm.health} />,
              "Health check": healthCheck(vm),
              "Restart policy": restartPolicy(vm),
              Restarts: vm.restart_count || undefined,
              Failover: vm.promise?.replaceAll("-", " ") ?? "off",
            }}
          />
        </Card>
        <Card title={refused ? "Why it is not placed" : "Why it is here"}>
          <Facts
            of={{
              [state.phase === "running" || state.phase === "starting" ? "Host" : "Last host"]: vm.host && <Link kind="hosts" name={vm.host} />,
              Cluster: vm.cluster && <Link kind="clusters" name={vm.cluster} />,
              Datastore: vm.datastore && <Link kind="datastores" name={vm.datastore} />,
              "Last host failure": loss && <><Link kind="incidents" name={loss.incident}>Incident {loss.incident}</Link>, <Time at={loss.at_ms} /></>,
            }}
          />
          <Loaded from={placement}>{({ reasons }) => <ul class="reasons">{reasons.map((reason) => <li>{reason}</li>)}</ul>}</Loaded>
          {refused && <Refusals explanation={refused} />}
        </Card>
      </div>
      <Usage vm={vm} />
      <Logs vm={vm} />
      <Terminal vm={vm} />
      <Settings vm={vm} />
      <div class="halves">
        <Card title="Volumes"><Volumes query={{ container: vm.id }} without={["Endpoint", "Attached to"]} empty="It mounts no volumes." /></Card>
        <Events query={{ object: vm.id }} />
      </div>
      <Protection path={v1`/container-vms/${vm.id}/protection`} />
      <Labels of={vm.labels} />
    </>
  );
}

function Actions({ vm }: { vm: Vm }): JSX.Element | null {
  const { operates, seesCell } = useRights();
  const { phase } = vm.state;
  const change = (verb: string, progressLabel: string) => async (progress: Progress) => {
    progress.report(`${progressLabel} ${vm.name}…`);
    const { state, host } = await post<Vm>(v1`/container-vms/${vm.id}/${verb}?wait=true`);
    return state.phase === "running" ? `${vm.name} is running on ${host}.` : `${vm.name} is ${state.phase === "exited" ? "stopped" : state.phase}.`;
  };
  if (!operates) return null;
  return (
    <>
      <Action verb="Start" of={vm.name} hidden={phase !== "created" && phase !== "exited"} run={change("start", "Starting")}>
        <p>The scheduler chooses a host and starts it there.</p>
      </Action>
      <Action verb="Migrate" of={vm.name} hidden={!seesCell || !["running", "created", "exited"].includes(phase) || !!vm.migration} run={(progress, form) => migrate(vm, form, progress)}>
        <Target vm={vm} />
      </Action>
      <Action verb="Stop" of={vm.name} danger hidden={!["waiting", "starting", "running"].includes(phase)} run={change("stop", "Stopping")}>
        <p>Its process gets the stop signal, and is killed if it outlasts the stop timeout.</p>
      </Action>
    </>
  );
}

function Target({ vm }: { vm: Vm }): JSX.Element {
  const [text, setText] = useState("");
  const isRunning = vm.state.phase === "running";
  const search = useDebounced(text.trim());
  const query = { search, cluster: search ? undefined : (vm.cluster ?? undefined), condition: "connected", fields: "name", sort: "name", limit: 20 };
  const hosts = useData<List<{ name: string }>>("/v1/hosts", query).data?.items ?? [];
  return (
    <>
      <p>{isRunning ? `It moves from ${vm.host} to another host while it runs.` : "Only its disks move."}</p>
      <label class="field">
        Target host
        <input name="to" list="hosts" placeholder="The best host" autocomplete="off" value={text} onInput={(event) => setText(event.currentTarget.value)} />
      </label>
      <datalist id="hosts">{hosts.filter(({ name }) => name !== vm.host).map(({ name }) => <option value={name} />)}</datalist>
      <label class="field">
        Target datastore
        <input name="datastore" placeholder={isRunning ? "Keep the disks where they are" : ""} autocomplete="off" />
      </label>
      {isRunning && <label><input type="checkbox" name="cold" /> Stop it and start it there instead</label>}
    </>
  );
}

async function migrate(vm: Vm, form: FormData, progress: Progress): Promise<string> {
  const [to, datastore] = ["to", "datastore"].map((field) => String(form.get(field)).trim() || undefined);
  const body = { to, datastore, cold: form.has("cold") };
  const { migrations } = await post<Api["MigrationsView"]>(v1`/container-vms/${vm.id}/migrate`, body);
  let migration = migrations.find((it) => it.container === vm.id);
  while (migration && !migration.ended_at_ms && progress.isWatched()) {
    const { left_bytes: left, total_bytes: total, number } = migration;
    progress.report(`Migrating to ${datastore ?? migration.to}${left ? `, ${bytes(left)} left` : ""}…`, total ? 1 - (left ?? 0) / total : undefined);
    await pause(500);
    migration = await get<Api["MigrationView"]>(v1`/migrations/${number}`);
  }
  if (migration?.state !== "moved") throw new ApiError(`It was not migrated: ${migration?.why}`, 409);
  const downtime = typeof migration.downtime_ms === "number" ? ` It was paused for ${duration(migration.downtime_ms)}.` : "";
  return `${vm.name} moved to ${datastore ?? migration.to}.${downtime}`;
}
