// The service page: replicas, addresses, the progress of a rollout, the tasks, and the actions to scale and roll back.
import type { JSX } from "preact";
import { type Api, post, v1 } from "../api";
import { count, plural, sentence } from "../format";
import { useData } from "../live";
import { useRights } from "../session";
import { Action } from "../ui/action";
import { Badge, Card, type Columns, Facts, Labels, Link, Loaded, Notice, Page, Table, Time } from "../ui/basics";
import { servicePorts, serviceState } from "../ui/lists";
import { Paged } from "../ui/paged";
import { Protection } from "./protection";

type View = Api["ServiceView"];
type Task = Api["TaskView"];

/** The page polls, because a rollout can pause or complete without an event. */
const REFRESH_MS = 1_000;

const ROLLOUT_STATES: Record<string, string> = {
  updating: "The update is running",
  paused: "The update is paused",
  completed: "The update is complete",
  rollback_started: "The rollback is running",
  rollback_paused: "The rollback is paused",
  rollback_completed: "The rollback is complete",
};

const TASK_COLUMNS: Columns<Task> = {
  Slot: (task) => task.slot,
  Task: (task) => <Link kind="container-vms" name={`${task.endpoint}/${task.name}`}>{task.name}</Link>,
  Version: (task) => (task.up_to_date ? "current" : "outdated"),
  State: (task) => <Badge state={taskState(task)} />,
  Image: (task) => task.image,
  Host: (task) => <Link kind="hosts" name={task.host} />,
  Problem: (task) => (task.problem ? sentence(task.problem) : "–"),
};

export function Service({ name }: { name: string }): JSX.Element {
  const service = useData<View>(v1`/services/${name}`, {}, REFRESH_MS);
  const view = service.data;
  return (
    <Page title={view?.name ?? name} parent={["services", "Services"]} badge={view && <Badge state={serviceState(view)} />} actions={view && <Actions service={view} />}>
      <Loaded from={service}>{(view) => <Details service={view} />}</Loaded>
    </Page>
  );
}

function Details({ service }: { service: View }): JSX.Element {
  const addresses = service.virtual_ips?.map(({ address, network }) => `${address} on ${network}`);
  return (
    <>
      {service.problem && <Notice tone="bad">It cannot converge: {service.problem}</Notice>}
      <div class="halves">
        <Card title="Details">
          <Facts
            of={{
              ID: <code>{service.id.slice(0, 12)}</code>,
              Endpoint: <Link kind="endpoints" name={service.endpoint} />,
              Image: service.image,
              Replicas: `${count(service.ready)} of ${count(service.replicas)} ready`,
              "Minimum ready": count(service.min_ready),
              Ports: servicePorts(service),
              "Virtual IPs": addresses?.join(", "),
              Changed: <Time at={service.updated_at_ms} />,
            }}
          />
        </Card>
        {service.rollout && <Rollout service={service} rollout={service.rollout} />}
      </div>
      <Card title="Tasks">
        <Paged<Task> path={v1`/services/${service.id}/tasks`} query={{ sort: undefined }}>
          {(rows) => <Table rows={rows} columns={TASK_COLUMNS} empty="It has no tasks." />}
        </Paged>
      </Card>
      <Protection path={v1`/services/${service.id}/protection`} />
      <Labels of={service.labels} />
    </>
  );
}

function Rollout({ service, rollout }: { service: View; rollout: Api["RolloutView"] }): JSX.Element {
  const { up_to_date: done, replicas } = service;
  const isOpen = !rollout.state.endsWith("completed");
  return (
    <Card title="Rollout">
      {isOpen && <progress aria-label="Replicas that are up to date" value={done} max={replicas || 1} />}
      <p role="status">
        {ROLLOUT_STATES[rollout.state] ?? rollout.state}{isOpen && `: ${count(done)} of ${plural(replicas, "replica")} up to date`}.
      </p>
      <Facts
        of={{
          Began: <Time at={rollout.started_at_ms} />,
          Ended: rollout.completed_at_ms && <Time at={rollout.completed_at_ms} />,
          Reason: rollout.reason && sentence(rollout.reason),
        }}
      />
    </Card>
  );
}

function taskState({ phase, state, ready, draining }: Task): string {
  if (ready) return "ready";
  if (draining) return "draining";
  if (phase === "failed") return "failed";
  if ("stopping" in state && state.stopping) return "stopping";
  return state.phase === "running" ? "not-ready" : state.phase;
}

function Actions({ service }: { service: View }): JSX.Element | null {
  const { operates } = useRights();
  const { id, name } = service;
  const scale = async (_: unknown, form: FormData) => {
    const { replicas } = await post<View>(v1`/services/${id}/scale`, { replicas: Number(form.get("replicas")) });
    return `${name} is set to ${plural(replicas, "replica")}.`;
  };
  const rollBack = async () => {
    const { image, replicas } = await post<View>(v1`/services/${id}/rollback`);
    return `${name} returns to ${plural(replicas, "replica")} of ${image}.`;
  };
  if (!operates) return null;
  return (
    <>
      <Action verb="Scale" of={name} run={scale}>
        <p>It is set to {plural(service.replicas, "replica")}. Surplus replicas are drained before they stop.</p>
        <label class="field">Replicas<input name="replicas" type="number" min="0" required /></label>
      </Action>
      <Action verb="Roll back" of={name} danger hidden={!service.has_previous_spec} run={rollBack}>
        <p>It returns to its previous settings, including the number of replicas.</p>
      </Action>
    </>
  );
}
