// The failures that a container VM or service would survive.
import type { JSX } from "preact";
import type { Api } from "../api";
import { useData } from "../live";
import { Card, Facts, Time } from "../ui/basics";

export function Protection({ path }: { path: string }): JSX.Element | null {
  const { data, error } = useData<Api["ProtectionView"]>(path);
  if (error || !data?.losses.length) return null;
  const facts: Record<string, JSX.Element | string> = {};
  for (const { loss, outcome, reason } of data.losses) {
    facts[`Loss of its ${loss.replace("domain:", "")}`] = outcome.replace("-", " ") + (reason ? `: ${reason}` : "");
  }
  facts["Depends on"] = data.datastores.map((name) => `datastore ${name}`).join(", ");
  for (const { name, backed_up_at_ms: at } of data.volumes) facts[`Newest backup of ${name}`] = at ? <Time at={at} /> : "none";
  return <Card title="Protection"><Facts of={facts} /></Card>;
}
