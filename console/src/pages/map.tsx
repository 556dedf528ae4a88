// The map of a cluster's hosts and their container VMs. A VM's move to another host is animated.
import type { JSX } from "preact";
import { useLayoutEffect, useRef } from "preact/hooks";
import type { Api } from "../api";
import { bytes, count } from "../format";
import { href } from "../router";
import { Badge, Empty, Link, Meter, tone } from "../ui/basics";

const STATES = ["running", "migrating", "recovering", "unknown"];

interface Position {
  host?: string;
  left: number;
  top: number;
}

export function ClusterMap({ hosts, empty }: { hosts: Api["MapHostView"][]; empty: string }): JSX.Element {
  const map = useRef<HTMLDivElement>(null);
  // During a failover a VM briefly has no host and no element, so its last position is stored here.
  const positions = useRef(new Map<string, Position>());
  useLayoutEffect(() => {
    const prefersReducedMotion = matchMedia("(prefers-reduced-motion: reduce)").matches;
    for (const chip of map.current?.querySelectorAll<HTMLAnchorElement>("a[data-host]") ?? []) {
      const now = { host: chip.dataset.host, left: chip.offsetLeft, top: chip.offsetTop };
      const before = positions.current.get(chip.href);
      positions.current.set(chip.href, now);
      if (!before || before.host === now.host) continue;
      chip.animate([{ boxShadow: "0 0 0 3px var(--busy)" }, { boxShadow: "0 0 0 3px transparent" }], 4000);
      const from = `translate(${before.left - now.left}px, ${before.top - now.top}px)`;
      if (!prefersReducedMotion) chip.animate([{ transform: from }, { transform: "none" }], { duration: 900, easing: "ease-in-out" });
    }
  }, [hosts]);
  if (hosts.length === 0) return <Empty>{empty}</Empty>;
  return (
    <>
      <div class="map" ref={map}>{hosts.map((host) => <Tile key={host.name} host={host} />)}</div>
      <p class="legend">{STATES.map((state) => <Badge state={state} />)}<span class="muted">Bars show allocation, with overcommit.</span></p>
    </>
  );
}

function Tile({ host }: { host: Api["MapHostView"] }): JSX.Element {
  const { allocated, allocatable, container_vms: vms } = host;
  return (
    <section class={`tile ${tone(host.condition)}`} aria-label={`Host ${host.name}`}>
      <header><h3><Link kind="hosts" name={host.name} /></h3><Badge state={host.condition} /></header>
      {host.domain.length > 0 && <span class="muted">{host.domain.join(", ")}</span>}
      <Meter label="CPU" used={allocated.cpu_millis / 1000} limit={allocatable.cpu_millis / 1000} unit={count} />
      <Meter label="Memory" used={allocated.memory_bytes} limit={allocatable.memory_bytes} unit={bytes} />
      <div class="chips">
        {vms.map((vm) => <Chip key={`${vm.endpoint}/${vm.name}`} vm={vm} host={host.name} />)}
        {host.omitted > 0 && <Link kind="hosts" name={host.name}>and {count(host.omitted)} more</Link>}
        {vms.length === 0 && <span class="muted">No container VMs</span>}
      </div>
    </section>
  );
}

function Chip({ vm, host }: { vm: Api["MapVmView"]; host: string }): JSX.Element {
  const [name, isArriving] = [`${vm.endpoint}/${vm.name}`, vm.state === "arriving"];
  return (
    <a class={`chip ${tone(vm.state)} ${vm.state}`} href={href("container-vms", name)} title={`${name}: ${vm.state}`} data-host={isArriving ? undefined : host}>
      {vm.name}
      {vm.peer && ` ${isArriving ? "←" : "→"} ${vm.peer}`}
    </a>
  );
}
