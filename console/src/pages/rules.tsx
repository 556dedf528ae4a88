// The rules page: placement rules with their status and violations, and their deletion.
import type { JSX } from "preact";
import { type Api, remove, v1 } from "../api";
import { count } from "../format";
import { useRights } from "../session";
import { useDeletion } from "../ui/action";
import { Badge, Card, type Columns, Link, Page, Table } from "../ui/basics";
import { useEndpointChoice } from "../ui/endpoint-choice";
import { Paged } from "../ui/paged";

type Rule = Api["RuleView"];

/** The number of violations of a rule, and of container VMs in a violation, that the list shows. */
const SHOWN_MAX = 5;

function term(it: Api["TermView"]): string {
  if ("values" in it) return `${it.label}${it.op === "in" ? "=" : "!="}${it.values.join("|")}`;
  return it.op === "exists" ? it.label : `!${it.label}`;
}

function selector(terms: Api["TermView"][]): string {
  return terms.map(term).join(", ") || "all";
}

function constraint(rule: Rule["rule"]): string {
  switch (rule.kind) {
    case "together":
      return `Together in one ${rule.scope}`;
    case "apart":
      return `Apart by ${rule.scope}${rule.unless_same ? `, unless ${rule.unless_same} is equal` : ""}`;
    case "at-most":
      return `At most ${rule.count} per ${rule.scope}`;
    case "spread":
      return `Spread by ${rule.scope}, with a skew of at most ${rule.max_skew}`;
    case "near":
      return `In a ${rule.scope} with ${selector(rule.with)}`;
    case "away":
      return `In a ${rule.scope} without ${selector(rule.from)}`;
    case "hosts":
    case "datastores": {
      const scope = rule.kind === "hosts" ? rule.clusters?.length && `in ${rule.clusters.join(", ")}` : rule.class && `of class ${rule.class}`;
      const parts = [rule.names?.join(", "), scope, rule.labels?.length && `with ${selector(rule.labels)}`];
      return [rule.not ? "Not on" : "Only on", rule.kind, ...parts].filter(Boolean).join(" ");
    }
  }
}

function Violations({ of }: { of: Api["BreachView"][] }): JSX.Element {
  if (of.length === 0) return <>–</>;
  const more = (all: unknown[]) => all.length > SHOWN_MAX && `and ${all.length - SHOWN_MAX}${all.length < 100 ? "" : "+"} more`;
  const subject = (id: string) => (id.startsWith("reservation-") ? id.slice(0, 20) : <Link kind="container-vms" name={id}>{id.slice(0, 12)}</Link>);
  return (
    <ul>
      {of.slice(0, SHOWN_MAX).map(({ at, each, who }) => (
        <li>{at ?? "No domain"}{each && ` (${each})`}: {who.slice(0, SHOWN_MAX).map((id) => <><code>{subject(id)}</code> </>)}{more(who)}</li>
      ))}
      {more(of) && <li class="muted">{more(of)}</li>}
    </ul>
  );
}

const COLUMNS: Columns<Rule> = {
  Name: (rule) => rule.name,
  Status: ({ status, weight }) => status && <Badge state={status.kept ? "satisfied" : weight ? "unmet" : "violated"} />,
  Endpoint: (rule) => (rule.endpoint === "system" ? "all" : <Link kind="endpoints" name={rule.endpoint} />),
  Selector: (rule) => <><code>{selector(rule.select)}</code>{rule.each && <>, for each <code>{rule.each}</code></>}</>,
  Constraint: (rule) => constraint(rule.rule),
  Strength: ({ weight }) => (weight ? `preferred, weight ${weight}` : "required"),
  Subjects: ({ status }) => status && count(status.subjects),
  Violations: ({ status }) => <Violations of={status?.broken ?? []} />,
};

export function Rules({ title }: { title: string }): JSX.Element {
  const { seesCell } = useRights();
  const { chooser, endpoint } = useEndpointChoice(true);
  const isDeletable = (rule: Rule) => seesCell || rule.labels["berth.tenant-managed"] === "true";
  const [deleteColumn, deleteDialog] = useDeletion<Rule>((rule) => ({
    of: rule.name,
    run: async () => {
      await remove(v1`/rules/${rule.id}`);
      return `${rule.name} is deleted.`;
    },
    children: <p>The scheduler no longer applies this rule when it places or moves container VMs.</p>,
  }), isDeletable);
  return (
    <Page title={title} actions={chooser}>
      <Card>
        <Paged<Rule> path="/v1/rules" query={{ endpoint, status: true, sort: undefined }}>
          {(rows) => <Table rows={rows} columns={{ ...COLUMNS, ...deleteColumn }} empty={seesCell && endpoint ? "Nothing matches this filter." : "No rules. Create one with berth rule create."} />}
        </Paged>
      </Card>
      {deleteDialog}
    </Page>
  );
}
