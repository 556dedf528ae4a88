// The datastore page and the volume page.
import type { JSX } from "preact";
import { type Api, v1 } from "../api";
import { bytes, duration, sentence } from "../format";
import { useData } from "../live";
import { Badge, Card, Facts, Labels, Link, Loaded, Meter, Notice, Page, Table, Time } from "../ui/basics";
import { Events } from "../ui/events";
import { ContainerVms, DATASTORE_FIELDS, Hosts, Volumes, datastoreState, fullName } from "../ui/lists";

export function Datastore({ name }: { name: string }): JSX.Element {
  const datastore = useData<Api["DatastoreView"]>(v1`/datastores/${name}`, { fields: DATASTORE_FIELDS });
  const query = { datastore: name, limit: 10 };
  return (
    <Page title={datastore.data?.name ?? name} parent={["datastores", "Datastores"]} badge={datastore.data && <Badge state={datastoreState(datastore.data)} />}>
      <Loaded from={datastore}>
        {(view) => (
          <>
            {view.alarm && <Notice tone="warn">{sentence(view.alarm)}.</Notice>}
            <div class="halves">
              <Card title="Details">
                <Facts
                  of={{
                    Class: view.class || "none",
                    "Locks across hosts": view.locks ? <Badge state={view.locks} /> : "not tested",
                    "Recovery time": view.recovery_seconds ? `${duration(view.recovery_seconds * 1000)} after a host fails` : "no other host reaches it",
                  }}
                />
              </Card>
              <Card title="Space">
                <Meter label="Used" used={view.capacity_bytes - view.free_bytes} limit={view.capacity_bytes} unit={bytes} />
                <Meter label="Allocated to thin disks" used={view.charged_bytes} limit={view.capacity_bytes} unit={bytes} isSoft />
              </Card>
            </div>
            <Card title="Hosts"><Hosts query={query} empty="No host reaches it." /></Card>
            <Card title="Container VMs"><ContainerVms query={query} empty="No container VM has its disk here." /></Card>
            <div class="halves">
              <Card title="Volumes"><Volumes query={query} without={["Datastore"]} empty="No volumes are stored here." /></Card>
              <Events query={{ object: view.id }} />
            </div>
          </>
        )}
      </Loaded>
    </Page>
  );
}

export function Volume({ name }: { name: string }): JSX.Element {
  const volume = useData<Api["VolumeView"]>(v1`/volumes/${name}`);
  return (
    <Page title={volume.data?.name ?? name} parent={["volumes", "Volumes"]} badge={volume.data && <Badge state={volume.data.state} />}>
      <Loaded from={volume}>
        {({ job, ...view }) => (
          <>
            <div class="halves">
              <Card title="Details">
                <Facts
                  of={{
                    Endpoint: <Link kind="endpoints" name={view.endpoint} />,
                    Size: view.size_bytes > 0 && bytes(view.size_bytes),
                    "Volume store": view.store,
                    Datastore: view.datastore && <Link kind="datastores" name={view.datastore} />,
                    Location: <code>{view.place}</code>,
                    Created: <Time at={view.created_at_ms} />,
                    "Last job": job && <>{job.kind} <Badge state={job.state === "going" ? "running" : job.state} /> {job.state === "going" && `${job.percent}%`} {job.error ?? job.note}</>,
                  }}
                />
              </Card>
              <Card title="Mounted by">
                <Table
                  rows={view.users}
                  empty="No container VM mounts it."
                  columns={{
                    "Container VM": (user) => <Link kind="container-vms" name={fullName({ name: user, endpoint: view.endpoint })}>{user}</Link>,
                    Attached: (user) => (user === view.holder ? "yes" : "no"),
                  }}
                />
              </Card>
            </div>
            <div class="halves">
              <Card title="Snapshots">
                <Table rows={view.snapshots ?? []} empty="No snapshots. Take one with berth volume snapshot." columns={{ Name: (it) => it.name, Taken: (it) => <Time at={Date.parse(it.taken_at)} /> }} />
              </Card>
              <Card title="Backups">
                <Table rows={Object.entries(view.backups ?? {})} empty="No backups." columns={{ Series: ([series]) => series, Last: ([, at]) => <Time at={Date.parse(at)} /> }} />
              </Card>
            </div>
            <Labels of={view.labels} />
          </>
        )}
      </Loaded>
    </Page>
  );
}
