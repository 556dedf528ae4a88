// The failures that a container VM or service would survive, and the risks that an operation would add.
import type { JSX } from "preact";
import { useEffect, useState } from "preact/hooks";
import { type Api, asApiError, post } from "../api";
import { sentence } from "../format";
import { type Loading, useData } from "../live";
import { Card, Facts, Loaded, Notice, Time } from "../ui/basics";

const AFFECTED_MAX = 3;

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

export function NewRisks({ of }: { of: Api["PreviewRequest"] }): JSX.Element {
  const [preview, setPreview] = useState<Loading<Api["PreviewView"]>>({});
  useEffect(() => {
    post<Api["PreviewView"]>("/v1/previews", of).then(
      (data) => setPreview({ data }),
      (error) => setPreview({ error: asApiError(error) }),
    );
  }, [JSON.stringify(of)]);
  const describe = ({ summary, affected, count }: Api["RiskView"]) => {
    const more = count > AFFECTED_MAX ? ` and ${count - AFFECTED_MAX} more` : "";
    return `afterwards, ${summary}${count ? ` (${affected.slice(0, AFFECTED_MAX).join(", ")}${more})` : ""}`;
  };
  return (
    <Loaded from={preview}>
      {({ risks, obstacles }) => {
        const warnings = [...risks.map(describe), ...(obstacles ?? [])];
        return warnings.length ? <>{warnings.map((text) => <Notice key={text} tone="warn">{sentence(text)}</Notice>)}</> : <p class="muted">This adds no risk.</p>;
      }}
    </Loaded>
  );
}
