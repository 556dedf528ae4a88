// Graphs of a container VM's usage. The cell stores no history, so sampling starts when the page opens.
import type { JSX } from "preact";
import { useEffect, useState } from "preact/hooks";
import { type Api, v1 } from "../api";
import { bytes, cpus } from "../format";
import { useData } from "../live";
import { Card, Empty, Loaded } from "../ui/basics";

type Sample = Api["SampleView"];

const INTERVAL_MS = 1_000;
const POINTS_MAX = 120;
const [WIDTH, HEIGHT] = [300, 64];

export function Usage({ vm }: { vm: Api["ContainerVmView"] }): JSX.Element {
  const isRunning = vm.state.phase === "running";
  const latest = useData<Sample>(isRunning ? v1`/container-vms/${vm.id}/usage` : null, {}, INTERVAL_MS);
  const [samples, setSamples] = useState<Sample[]>([]);
  useEffect(() => {
    const sample = latest.data;
    // Counters reset when the VM restarts, so samples from other epochs are dropped.
    if (sample) setSamples((all) => [...all.filter((it) => it.epoch === sample.epoch && it.at_ms < sample.at_ms), sample].slice(-POINTS_MAX));
  }, [latest.data]);
  const rate = (counter: (sample: Sample) => number) =>
    samples.slice(1).map((now, index) => {
      const before = samples[index] ?? now;
      return Math.max(0, ((counter(now) - counter(before)) * 1000) / (now.at_ms - before.at_ms));
    });
  const perSecond = (value: number) => `${bytes(value)}/s`;
  return (
    <Card title="Usage" aside={isRunning && <span class="muted">Live, up to the last two minutes</span>}>
      {!isRunning && <Empty>Usage is measured while it runs.</Empty>}
      {isRunning && (
        <Loaded from={latest}>
          {(sample) => (
            <div class="graphs">
              <Graph title="CPU" values={rate((it) => it.cpu_microseconds / 1000)} limit={vm.demand.cpu_millis} unit={cpus} />
              <Graph title="Memory" values={samples.map((it) => it.memory_bytes)} limit={sample.memory_limit_bytes} unit={bytes} />
              <Graph title="Disk I/O" values={rate((it) => it.disk_read_bytes + it.disk_written_bytes)} unit={perSecond} />
              <Graph title="Network" values={rate((it) => it.received_bytes + it.sent_bytes)} unit={perSecond} />
            </div>
          )}
        </Loaded>
      )}
    </Card>
  );
}

function Graph(props: { title: string; values: number[]; limit?: number; unit: (value: number) => string }): JSX.Element {
  const { title, values, limit, unit } = props;
  const peak = Math.max(0, ...values);
  const top = Math.max(1, limit ?? 0, peak);
  const step = WIDTH / Math.max(1, values.length - 1);
  const line = values.map((value, index) => `${index * step},${HEIGHT - 1 - (value / top) * (HEIGHT - 2)}`).join(" ");
  const last = values.at(-1);
  return (
    <figure aria-label={title}>
      <figcaption>
        <span>{title}</span>
        <b>{last === undefined ? "–" : unit(last)}</b>
        <span class="muted">{limit ? `of ${unit(limit)}` : `peak ${unit(peak)}`}</span>
      </figcaption>
      <svg viewBox={`0 0 ${WIDTH} ${HEIGHT}`} preserveAspectRatio="none" aria-hidden="true">
        {values.length > 1 && <><polygon points={`0,${HEIGHT} ${line} ${WIDTH},${HEIGHT}`} /><polyline points={line} /></>}
      </svg>
    </figure>
  );
}
