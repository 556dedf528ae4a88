// One table for each kind of object, shared by its list page and the pages of related objects.
import type { JSX } from "preact";
import type { Api, Query } from "../api";
import { bytes, count, cpus, duration, plural } from "../format";
import { Badge, type Columns, Link, Meter, Table, Time } from "./basics";
import { Paged } from "./paged";

export interface ListProps {
  query?: Query;
  /** Columns to omit, such as a column with the same value in every row. */
  without?: string[];
  empty?: string;
}

function listOf<T>(path: string, defaults: Query, defaultEmpty: string, allColumns: Columns<T>) {
  return ({ query, without = [], empty = defaultEmpty }: ListProps): JSX.Element => {
    const columns = Object.fromEntries(Object.entries(allColumns).filter(([name]) => !without.includes(name)));
    return <Paged<T> path={path} query={{ ...defaults, ...query }}>{(rows) => <Table columns={columns} rows={rows} empty={empty} />}</Paged>;
  };
}

export function fullName(object: { name: string; endpoint: string }): string {
  return `${object.endpoint}/${object.name}`;
}

export function vmState({ state, condition, migration, paused }: Pick<Api["ContainerVmView"], "state" | "condition" | "migration" | "paused">): string {
  if (condition) return condition;
  if (migration) return "migrating";
  if (paused) return "paused";
  return "stopping" in state && state.stopping ? "stopping" : state.phase;
}

export const ContainerVms = listOf<Api["ContainerVmView"]>(
  "/v1/container-vms",
  { fields: "name,endpoint,state,condition,migration,paused,image_reference,host,cluster,demand" },
  "No container VMs. Start one with docker run.",
  {
    Name: (vm) => <Link kind="container-vms" name={fullName(vm)}>{vm.name}</Link>,
    State: (vm) => <Badge state={vmState(vm)} />,
    Endpoint: (vm) => <Link kind="endpoints" name={vm.endpoint} />,
    Image: (vm) => vm.image_reference,
    Host: (vm) => <Link kind="hosts" name={vm.host} />,
    Cluster: (vm) => <Link kind="clusters" name={vm.cluster} />,
    Size: (vm) => `${cpus(vm.demand.cpu_millis)}, ${bytes(vm.demand.memory_bytes)}`,
  },
);

export const Pods = listOf<Api["PodView"]>(
  "/v1/pods",
  { fields: "name,endpoint,project,state,condition,paused,host,cluster,cpu_millis,memory_bytes,ports" },
  "No pods. Start one with berth compose --pod or berth pod create.",
  {
    Name: (pod) => <Link kind="container-vms" name={fullName(pod)}>{pod.name}</Link>,
    State: (pod) => <Badge state={vmState(pod)} />,
    Endpoint: (pod) => <Link kind="endpoints" name={pod.endpoint} />,
    Project: (pod) => pod.project ?? "–",
    Host: (pod) => <Link kind="hosts" name={pod.host} />,
    Cluster: (pod) => <Link kind="clusters" name={pod.cluster} />,
    Size: (pod) => `${cpus(pod.cpu_millis)}, ${bytes(pod.memory_bytes)}`,
    Ports: (pod) => pod.ports?.join(", ") ?? "–",
  },
);

export function serviceState({ rollout, problem, converged }: Api["ServiceView"]): string {
  if (rollout?.state.endsWith("paused")) return "paused";
  if (problem) return "degraded";
  if (rollout?.state === "updating") return "updating";
  if (rollout?.state === "rollback_started") return "rolling-back";
  return converged ? "ready" : "converging";
}

export function servicePorts({ ports = [] }: Api["ServiceView"]): string {
  return ports.map((it) => `${it.host_port} → ${it.port}/${it.protocol}`).join(", ");
}

export const Services = listOf<Api["ServiceView"]>(
  "/v1/services",
  { fields: "name,endpoint,image,replicas,ready,converged,problem,rollout,ports" },
  "No services. Create one with docker service create or docker stack deploy.",
  {
    Name: (service) => <Link kind="services" name={fullName(service)}>{service.name}</Link>,
    State: (service) => <Badge state={serviceState(service)} />,
    Endpoint: (service) => <Link kind="endpoints" name={service.endpoint} />,
    Image: (service) => service.image,
    "Ready replicas": (service) => <Meter used={service.ready} limit={service.replicas} unit={count} isSoft />,
    Ports: (service) => servicePorts(service) || "–",
  },
);

export const Hosts = listOf<Api["HostView"]>(
  "/v1/hosts",
  { fields: "name,condition,cluster,placed,capacity,charged" },
  "No hosts. Add one with berth join.",
  {
    Name: (host) => <Link kind="hosts" name={host.name} />,
    Condition: (host) => <Badge state={host.condition} />,
    Cluster: (host) => <Link kind="clusters" name={host.cluster} />,
    Placements: (host) => count(host.placed),
    "CPU allocated": (host) => <Meter used={host.charged.cpu_millis / 1000} limit={host.capacity.cpu_millis / 1000} unit={count} isSoft />,
    "Memory allocated": (host) => <Meter used={host.charged.memory_bytes} limit={host.capacity.memory_bytes} unit={bytes} isSoft />,
  },
);

export const Clusters = listOf<Api["ClusterView"]>("/v1/clusters", {}, "No clusters.", {
  Name: (cluster) => <><Link kind="clusters" name={cluster.name} /> {cluster.draining && <Badge state="draining" />}</>,
  Strategy: (cluster) => cluster.policy.strategy,
  Hosts: (cluster) => count(cluster.hosts),
  Placements: (cluster) => count(cluster.placed),
  "CPU allocated": (cluster) => <Meter used={cluster.charged.cpu_millis / 1000} limit={cluster.capacity.cpu_millis / 1000} unit={count} isSoft />,
  "Memory allocated": (cluster) => <Meter used={cluster.charged.memory_bytes} limit={cluster.capacity.memory_bytes} unit={bytes} isSoft />,
});

/** Datastore fields to fetch. Omits `hosts`, which can list every host of the cell. */
export const DATASTORE_FIELDS = "id,name,class,capacity_bytes,free_bytes,charged_bytes,maintenance,locks,recovery_seconds,alarm";

export function datastoreState(datastore: Api["DatastoreView"]): string {
  return datastore.alarm ? "warning" : datastore.maintenance ? "maintenance" : "ready";
}

export const Datastores = listOf<Api["DatastoreView"]>("/v1/datastores", { fields: DATASTORE_FIELDS }, "No datastores.", {
  Name: (datastore) => <Link kind="datastores" name={datastore.name} />,
  State: (datastore) => <Badge state={datastoreState(datastore)} />,
  Class: (datastore) => datastore.class || "–",
  Allocated: (datastore) => bytes(datastore.charged_bytes),
  Used: (datastore) => <Meter used={datastore.capacity_bytes - datastore.free_bytes} limit={datastore.capacity_bytes} unit={bytes} />,
});

export const Volumes = listOf<Api["VolumeView"]>(
  "/v1/volumes",
  { fields: "name,endpoint,state,datastore,size_bytes,holder" },
  "No volumes. Create one with docker volume create.",
  {
    Name: (volume) => <Link kind="volumes" name={fullName(volume)}>{volume.name}</Link>,
    State: (volume) => <Badge state={volume.state} />,
    Endpoint: (volume) => <Link kind="endpoints" name={volume.endpoint} />,
    Datastore: (volume) => <Link kind="datastores" name={volume.datastore} />,
    Size: (volume) => (volume.size_bytes ? bytes(volume.size_bytes) : "NFS"),
    "Attached to": ({ holder, endpoint }) => <Link kind="container-vms" name={holder && fullName({ name: holder, endpoint })}>{holder}</Link>,
  },
);

export const Endpoints = listOf<Api["EndpointView"]>("/v1/endpoints", { fields: "name,usage,quota" }, "No endpoints.", {
  Name: (endpoint) => <Link kind="endpoints" name={endpoint.name} />,
  "Container VMs": ({ usage, quota }) => <Meter used={usage.container_vms} limit={quota.container_vms} unit={count} />,
  CPU: ({ usage, quota }) => <Meter used={usage.cpu_millis} limit={quota.cpu_millis} unit={cpus} />,
  Memory: ({ usage, quota }) => <Meter used={usage.memory_bytes} limit={quota.memory_bytes} unit={bytes} />,
  Disk: ({ usage, quota }) => <Meter used={usage.disk_bytes} limit={quota.disk_bytes} unit={bytes} />,
});

export const Incidents = listOf<Api["IncidentView"]>(
  "/v1/incidents",
  { sort: "newest", fields: "number,host,cluster,open,finding,began_at_ms,casualties.fate" },
  "No incidents. One opens when a host stops responding.",
  {
    Incident: (incident) => <Link kind="incidents" name={incident.number}>Incident {incident.number}</Link>,
    State: (incident) => <Badge state={incident.open ? "open" : "closed"} />,
    Host: (incident) => <Link kind="hosts" name={incident.host} />,
    Diagnosis: (incident) => <Badge state={incident.finding} />,
    Restarted: ({ casualties }) => `${casualties.filter((it) => it.fate === "restarted").length} of ${plural(casualties.length, "VM")}`,
    Began: (incident) => <Time at={incident.began_at_ms} />,
  },
);

export const Migrations = listOf<Api["MigrationView"]>("/v1/migrations", { sort: "newest" }, "No migrations yet.", {
  "Container VM": (migration) => <Link kind="container-vms" name={migration.container}>{migration.name}</Link>,
  State: (migration) => <Badge state={migration.state === "going" ? "migrating" : migration.state} />,
  Route: (migration) => <><Link kind="hosts" name={migration.from} /> → <Link kind="hosts" name={migration.to} /></>,
  Reason: (migration) => migration.why ?? migration.reason,
  Downtime: ({ manner, downtime_ms }) => (typeof downtime_ms === "number" ? duration(downtime_ms) : manner === "cold" ? "restart" : "–"),
  Began: (migration) => <Time at={migration.began_at_ms} />,
});
