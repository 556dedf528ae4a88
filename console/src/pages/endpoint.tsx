// The endpoint page: quota usage, settings, container VMs and volumes.
import type { JSX } from "preact";
import { type Api, v1 } from "../api";
import { bytes, count, cpus } from "../format";
import { useData } from "../live";
import { Badge, Card, Facts, Loaded, Meter, Page } from "../ui/basics";
import { Events } from "../ui/events";
import { ContainerVms, Volumes } from "../ui/lists";

export function Endpoint({ name }: { name: string }): JSX.Element {
  const endpoint = useData<Api["EndpointView"]>(v1`/endpoints/${name}`);
  const query = { endpoint: name, limit: 10 };
  return (
    <Page title={endpoint.data?.name ?? name} parent={["endpoints", "Endpoints"]} badge={endpoint.data?.deleting && <Badge state="deleting" />}>
      <Loaded from={endpoint}>
        {(view) => (
          <>
            <Quotas endpoint={view} />
            <Card title="Container VMs"><ContainerVms query={query} without={["Endpoint"]} /></Card>
            <Card title="Volumes"><Volumes query={query} without={["Endpoint"]} /></Card>
            <div class="halves">
              <Card title="Settings">
                <Facts
                  of={{
                    Clusters: view.policy.clusters.join(", ") || "all",
                    "Default cluster": view.policy.default_cluster,
                    "Default size": `${cpus(view.default_cpu_millis)}, ${bytes(view.default_memory_bytes)} memory, ${bytes(view.default_disk_bytes)} disk`,
                    "Disk limits": diskLimits(view.disk_limits),
                    "Port ranges": view.policy.port_ranges.join(", ") || "any",
                    Registries: view.policy.registries.join(", "),
                    "Image store": view.image_store,
                    "Requests per second": view.policy.requests_per_second ?? "no limit",
                  }}
                />
              </Card>
              <Events query={{ endpoint: name }} />
            </div>
          </>
        )}
      </Loaded>
    </Page>
  );
}

function diskLimits(limits: Api["DiskLimitsView"]): string {
  const parts = [
    limits.read_bytes_per_second && `${bytes(limits.read_bytes_per_second)}/s read`,
    limits.write_bytes_per_second && `${bytes(limits.write_bytes_per_second)}/s written`,
    limits.reads_per_second && `${count(limits.reads_per_second)} reads/s`,
    limits.writes_per_second && `${count(limits.writes_per_second)} writes/s`,
  ];
  return parts.filter(Boolean).join(", ") || "none";
}

export function Quotas({ endpoint }: { endpoint: Api["EndpointView"] }): JSX.Element {
  const { usage, quota, policy } = endpoint;
  return (
    <Card title="Usage and quota">
      <div class="quotas">
        <Meter label="Container VMs" used={usage.container_vms} limit={quota.container_vms} unit={count} />
        <Meter label="CPU" used={usage.cpu_millis} limit={quota.cpu_millis} unit={cpus} />
        <Meter label="Memory" used={usage.memory_bytes} limit={quota.memory_bytes} unit={bytes} />
        <Meter label="Disk" used={usage.disk_bytes} limit={quota.disk_bytes} unit={bytes} />
        <Meter label="Images" used={endpoint.images} limit={policy.max_images} unit={count} />
        <Meter label="Image size" used={endpoint.image_bytes} limit={policy.max_image_bytes} unit={bytes} />
        <Meter label="Networks" used={endpoint.networks} limit={policy.max_networks} unit={count} />
      </div>
    </Card>
  );
}
