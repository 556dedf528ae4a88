// The networks page: one endpoint's networks, their creation and deletion.
import type { JSX } from "preact";
import { type Api, post, remove, v1 } from "../api";
import { count } from "../format";
import { useRights } from "../session";
import { Action, useDeletion } from "../ui/action";
import { Card, type Columns, Empty, Loaded, Page, Table } from "../ui/basics";
import { useEndpointChoice } from "../ui/endpoint-choice";
import { Paged, useNameFilter } from "../ui/paged";

type Network = Api["EndpointNetworkView"];

const COLUMNS: Columns<Network> = {
  Name: (network) => network.name,
  Subnet: (network) => [network.subnet, network.ipv6_subnet].filter(Boolean).join(", "),
  Gateway: (network) => network.gateway,
  Kind: ({ uplink, internal }) => (uplink ? `uplink ${uplink}` : internal ? "internal" : "bridge"),
  Trust: (network) => network.trust,
  "Container VMs": (network) => count(network.container_vms),
};

export function Networks({ title }: { title: string }): JSX.Element {
  const { operates } = useRights();
  const [filter, search] = useNameFilter();
  const { chooser, endpoint, names } = useEndpointChoice(false);
  const [deleteColumn, deleteDialog] = useDeletion<Network>((network) => ({
    of: network.name,
    run: async () => {
      await remove(v1`/endpoints/${network.endpoint}/networks/${network.id}`);
      return `${network.name} is deleted.`;
    },
    children: <p>The network is removed from {network.endpoint}, and its subnet is released.</p>,
  }));
  const createAction = (
    <Action verb="Create" of={`a network in ${endpoint}`} hidden={!operates} run={(_, form) => create(endpoint, form)}>
      <label class="field">Name<input name="name" autocomplete="off" required /></label>
      <label class="field">Subnet<input name="subnet" placeholder="Allocated automatically" autocomplete="off" /></label>
      <p><label><input type="checkbox" name="ipv6" /> Add an IPv6 subnet</label></p>
      <p><label><input type="checkbox" name="internal" /> Internal: no traffic enters or leaves the network</label></p>
      <p><label><input type="checkbox" name="isolated" /> Isolated: container VMs reach each other only on published ports</label></p>
    </Action>
  );
  return (
    <Page title={title} actions={endpoint && <>{filter}{chooser}{createAction}</>}>
      <Card>
        {endpoint ? (
          <Paged<Network> path={v1`/endpoints/${endpoint}/networks`} query={{ search }}>
            {(rows) => <Table rows={rows} columns={{ ...COLUMNS, ...deleteColumn }} empty={search ? "Nothing matches this filter." : "No networks. The network bridge is listed after its first use."} />}
          </Paged>
        ) : (
          <Loaded from={names}>{() => <Empty>No endpoints. Create one with berth endpoint create.</Empty>}</Loaded>
        )}
      </Card>
      {deleteDialog}
    </Page>
  );
}

async function create(endpoint: string, form: FormData): Promise<string> {
  const text = (name: string) => String(form.get(name)).trim();
  const request = { name: text("name"), subnet: text("subnet") || undefined, ipv6: form.has("ipv6"), internal: form.has("internal"), isolated: form.has("isolated") };
  const { name, subnet } = await post<Network>(v1`/endpoints/${endpoint}/networks`, request);
  return `${name} is created, with the subnet ${subnet}.`;
}
