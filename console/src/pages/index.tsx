// The sections of the console. Each has a list page, and most have a page for one object.
import type { ComponentType, JSX } from "preact";
import { useParameter } from "../router";
import { Card, Page } from "../ui/basics";
import { Events } from "../ui/events";
import * as lists from "../ui/lists";
import { Choice, useNameFilter } from "../ui/paged";
import { CellPlan } from "./cell-plan";
import { Cluster } from "./cluster";
import { ContainerVm } from "./container-vm";
import { Endpoint } from "./endpoint";
import { Host } from "./host";
import { Images } from "./images";
import { Incident } from "./incident";
import { Networks } from "./networks";
import { Overview } from "./overview";
import { Rules } from "./rules";
import { Service } from "./service";
import { Datastore, Volume } from "./storage";

export interface Section {
  path: string;
  title: string;
  /** Keyboard shortcut: `g` followed by this key opens the section. */
  key: string;
  forTenants?: boolean;
  All: ComponentType<{ title: string }>;
  One?: ComponentType<{ name: string }>;
}

const CONDITIONS = ["connected", "maintenance", "suspect", "agent-down", "partitioned", "isolated", "dead", "unheard", "datastore-lost"];
const PHASES = ["pending", "created", "waiting", "starting", "running", "exited"];

function listPage(List: ComponentType<lists.ListProps>, hasNames: boolean, parameter = "", choices: string[] = []) {
  return ({ title }: { title: string }): JSX.Element => {
    const [filter, search] = useNameFilter();
    const [choice] = useParameter(parameter);
    const query = { ...(hasNames && { search }), ...(choice && { [parameter]: choice }) };
    return (
      <Page title={title} actions={<>{hasNames && filter}{parameter && <Choice parameter={parameter} choices={choices} />}</>}>
        <Card><List query={query} empty={search || choice ? "Nothing matches this filter." : undefined} /></Card>
      </Page>
    );
  };
}

function AllEvents({ title }: { title: string }): JSX.Element {
  const [kind] = useParameter("kind");
  const kinds = ["cluster", "host", "datastore", "endpoint", "image", "container-vm", "placement", "rule"];
  return <Page title={title} actions={<Choice parameter="kind" choices={kinds} />}><Events title="The newest 100" query={{ kind, limit: 100 }} /></Page>;
}

export const SECTIONS: Section[] = [
  { path: "", title: "Overview", key: "o", forTenants: true, All: Overview },
  { path: "clusters", title: "Clusters", key: "c", All: listPage(lists.Clusters, true), One: Cluster },
  { path: "hosts", title: "Hosts", key: "h", All: listPage(lists.Hosts, true, "condition", CONDITIONS), One: Host },
  { path: "container-vms", title: "Container VMs", key: "v", forTenants: true, All: listPage(lists.ContainerVms, true, "state", PHASES), One: ContainerVm },
  { path: "pods", title: "Pods", key: "p", forTenants: true, All: listPage(lists.Pods, true, "state", PHASES) },
  { path: "services", title: "Services", key: "s", forTenants: true, All: listPage(lists.Services, true), One: Service },
  { path: "images", title: "Images", key: "a", forTenants: true, All: Images },
  { path: "networks", title: "Networks", key: "n", forTenants: true, All: Networks },
  { path: "volumes", title: "Volumes", key: "u", forTenants: true, All: listPage(lists.Volumes, true), One: Volume },
  { path: "datastores", title: "Datastores", key: "d", All: listPage(lists.Datastores, true), One: Datastore },
  { path: "endpoints", title: "Endpoints", key: "t", forTenants: true, All: listPage(lists.Endpoints, true), One: Endpoint },
  { path: "rules", title: "Rules", key: "r", forTenants: true, All: Rules },
  { path: "incidents", title: "Incidents", key: "i", All: listPage(lists.Incidents, false, "state", ["open", "closed"]), One: Incident },
  { path: "migrations", title: "Migrations", key: "m", All: listPage(lists.Migrations, false, "state", ["open", "ended"]) },
  { path: "balance", title: "Balance", key: "b", All: CellPlan },
  { path: "events", title: "Events", key: "e", forTenants: true, All: AllEvents },
];
