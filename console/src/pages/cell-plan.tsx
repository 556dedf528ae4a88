// The page of the cell's balancing plan: moves between clusters, datastores and hosts.
import type { JSX } from "preact";
import { type Api, ApiError, post } from "../api";
import { bytes, plural } from "../format";
import { useData } from "../live";
import { useRights } from "../session";
import { Action } from "../ui/action";
import { Card, Link, Loaded, Page, Table } from "../ui/basics";

const PATH = "/v1/balance";
/** A plan is expensive, so it is polled rarely. */
const INTERVAL_MS = 30_000;
const SHOWN_MAX = 200;
const PLACES = { cluster: "clusters", host: "hosts", "delta-disk": "datastores", volume: "datastores" } as const;

async function start(): Promise<string> {
  const { moves } = await post<Api["CellPlanView"]>(PATH);
  const started = moves.filter((it) => it.started).length;
  const refused = moves.find((it) => it.refused)?.refused;
  if (started === 0 && refused) throw new ApiError(refused, 409);
  return `${plural(started, "move")} of ${moves.length} began.`;
}

export function CellPlan({ title }: { title: string }): JSX.Element {
  const { operates } = useRights();
  const plan = useData<Api["CellPlanView"]>(PATH, {}, INTERVAL_MS);
  const percent = (millionths: number) => `${(millionths / 1e4).toFixed(1)}%`;
  const apply = (
    <Action verb="Balance" of="the cell" hidden={!operates || !plan.data?.moves.length} run={start}>
      <p>The scheduler plans again, and starts as many moves as the limits allow.</p>
    </Action>
  );
  return (
    <Page title={title} actions={apply}>
      <Loaded from={plan}>
        {({ moves }) => (
          <Card title={moves.length > SHOWN_MAX ? `The first ${SHOWN_MAX} of ${moves.length} moves` : "Planned moves"}>
            <Table
              rows={moves.slice(0, SHOWN_MAX)}
              empty="Nothing should move."
              columns={{
                Name: (move) => <Link kind={move.kind === "volume" ? "volumes" : "container-vms"} name={move.name} />,
                Kind: (move) => move.kind,
                Route: (move) => <><Link kind={PLACES[move.kind]} name={move.from} /> → <Link kind={PLACES[move.kind]} name={move.to} /></>,
                Copies: (move) => bytes(move.bytes),
                "Load of source": (move) => `${percent(move.load_before_millionths)} → ${percent(move.load_after_millionths)}`,
                Reason: (move) => move.reason,
              }}
            />
          </Card>
        )}
      </Loaded>
    </Page>
  );
}
