// The settings of a container VM: mounts, NICs, ports, restart policy and health check.
import type { JSX } from "preact";
import type { Api } from "../api";
import { bytes, duration } from "../format";
import { Card, Link, Table } from "../ui/basics";

type Vm = Api["ContainerVmView"];

export function restartPolicy({ spec }: Vm): string | undefined {
  if (!spec) return undefined;
  const { policy, max_retries: retries } = spec.restart ?? { policy: "no" };
  return retries ? `${policy}, at most ${retries} times` : policy;
}

export function healthCheck({ spec }: Vm): JSX.Element | string | undefined {
  const check = spec?.health_check;
  if (!check) return undefined;
  if (check.disabled) return "disabled";
  return <>{check.command?.length ? <code>{check.command.join(" ")}</code> : "the image's command"}{check.interval_ms && `, every ${duration(check.interval_ms)}`}</>;
}

/** Returns the published ports, or the requested ports while none are published. */
function ports({ published_ports: published, spec }: Vm): Api["PortRequest"][] {
  return published?.length ? published : (spec?.ports ?? []);
}

export function Settings({ vm }: { vm: Vm }): JSX.Element {
  return (
    <>
      <div class="halves">
        <Card title="NICs">
          <Table
            rows={vm.nics ?? []}
            empty={vm.spec?.network === "none" ? "It has no network device." : "It is attached to no network."}
            columns={{ Network: (nic) => nic.network, Address: (nic) => nic.address ?? "–", "MAC address": (nic) => <code>{nic.mac_address}</code> }}
          />
        </Card>
        <Card title="Ports">
          <Table
            rows={ports(vm)}
            empty="It publishes no ports."
            columns={{
              "Container port": (it) => `${it.port}/${it.protocol ?? "tcp"}`,
              "Host address": (it) => it.host_address ?? "0.0.0.0",
              "Host port": (it) => [it.host_port, it.host_port_last].filter(Boolean).join("–") || "chosen at start",
            }}
          />
        </Card>
      </div>
      <Card title="Mounts">
        <Table
          rows={vm.spec?.mounts ?? []}
          empty="It has no mounts."
          columns={{
            Path: (mount) => <code>{mount.path}</code>,
            Kind: (mount) => mount.kind ?? "volume",
            Source: ({ kind, source }) => ((kind ?? "volume") !== "volume" ? (source ?? "–") : source ? <Link kind="volumes" name={`${vm.endpoint}/${source}`}>{source}</Link> : "anonymous"),
            Options: (it) => [it.read_only ? "read-only" : "read-write", it.subpath && `subpath ${it.subpath}`, it.size_bytes && bytes(it.size_bytes), ...(it.options ?? [])].filter(Boolean).join(", "),
          }}
        />
      </Card>
    </>
  );
}
