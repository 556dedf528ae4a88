// The images page: a list with one row for each reference, pulls and deletion.
import type { JSX } from "preact";
import { type Api, ApiError, remove, v1 } from "../api";
import { bytes } from "../format";
import { useRights } from "../session";
import { events } from "../sse";
import { Action, type Progress, useDeletion } from "../ui/action";
import { Card, type Columns, Link, Page, Table, Time } from "../ui/basics";
import { useEndpointChoice } from "../ui/endpoint-choice";
import { Paged, useNameFilter } from "../ui/paged";

type Image = Api["ImageView"];
type Row = Image & { reference?: string };

const shortId = ({ id }: Image) => id.replace("sha256:", "").slice(0, 12);

const COLUMNS: Columns<Row> = {
  Reference: (row) => row.reference ?? <span class="muted">untagged</span>,
  ID: (row) => <code>{shortId(row)}</code>,
  Endpoint: (row) => <Link kind="endpoints" name={row.endpoint} />,
  Architecture: (row) => row.architecture,
  Size: (row) => bytes(row.size_bytes),
  Added: (row) => <Time at={row.created_at_ms} />,
};

function rowsOf(images: Image[], search: string): Row[] {
  const rows = images.flatMap((image): Row[] => (image.references.length > 0 ? image.references.map((reference) => ({ ...image, reference })) : [image]));
  return rows.filter((row) => row.reference?.toLowerCase().includes(search.toLowerCase()) || shortId(row).startsWith(search));
}

export function Images({ title }: { title: string }): JSX.Element {
  const { operates } = useRights();
  const [filter, search] = useNameFilter();
  const { chooser, endpoint, names } = useEndpointChoice(true);
  const [deleteColumn, deleteDialog] = useDeletion<Row>((row) => ({
    of: row.reference ?? shortId(row),
    run: async (_, form) => {
      await remove(v1`/images/${row.reference ?? row.id}`, { endpoint: row.endpoint, force: form.has("force") || undefined });
      return `${row.reference ?? shortId(row)} is deleted.`;
    },
    children: (
      <>
        <p>The reference is removed from {row.endpoint}. The image is deleted with its last reference.</p>
        <label><input type="checkbox" name="force" /> Force, as <code>docker rmi --force</code> does</label>
      </>
    ),
  }));
  const pullAction = (
    <Action verb="Pull" of="an image" hidden={!operates || !names.data?.length} run={pull}>
      <label class="field">Reference<input name="reference" placeholder="nginx:latest" autocomplete="off" required /></label>
      <label class="field" hidden={!chooser}>
        Endpoint
        <select name="endpoint">{[...new Set([endpoint, ...(names.data ?? [])])].filter(Boolean).map((name) => <option key={name}>{name}</option>)}</select>
      </label>
      <details>
        <summary>Registry credentials</summary>
        <label class="field">User name<input name="username" autocomplete="off" /></label>
        <label class="field">Password<input name="password" type="password" autocomplete="new-password" /></label>
      </details>
    </Action>
  );
  return (
    <Page title={title} actions={<>{filter}{chooser}{pullAction}</>}>
      <Card>
        {/* The API neither searches nor sorts images, so the filter applies to a page of the largest size. */}
        <Paged<Image> path="/v1/images" query={{ endpoint, sort: undefined, limit: search ? 1000 : 25 }}>
          {(images) => <Table rows={rowsOf(images, search)} columns={{ ...COLUMNS, ...deleteColumn }} empty={search ? "Nothing matches this filter." : "No images. Pull one, or load one with docker load."} />}
        </Paged>
      </Card>
      {deleteDialog}
    </Page>
  );
}

async function pull(progress: Progress, form: FormData): Promise<string> {
  const { reference, endpoint, username, password } = Object.fromEntries(form);
  const request = { reference: String(reference).trim(), endpoint, registry_credentials: username || password ? { username, password } : undefined };
  const layers = new Map<string, Api["PullProgressView"]>();
  progress.report(`Pulling ${request.reference}…`);
  for await (const [event, data] of events("/v1/images", { method: "POST", body: JSON.stringify(request), headers: { "Content-Type": "application/json" } })) {
    if (event === "image") return `${request.reference} is pulled, with ID ${shortId(JSON.parse(data))}.`;
    if (event !== "progress") continue;
    const update: Api["PullProgressView"] = JSON.parse(data);
    const rows = [...layers.set(update.layer, update).values()];
    const columns: Columns<Api["PullProgressView"]> = {
      Layer: (it) => <code>{it.layer}</code>,
      Step: (it) => it.step,
      Progress: (it) => (it.total_bytes ? `${bytes(it.current_bytes ?? 0)} of ${bytes(it.total_bytes)}` : "–"),
    };
    progress.report(<Table rows={rows} columns={columns} empty="" />, rows.reduce((all, it) => all + share(it), 0) / rows.length);
  }
  throw new ApiError("The connection was lost before the pull ended. Pull the image again.", 0);
}

/** Estimates the completed fraction of a layer. Download and extraction each count as half. */
function share({ step, current_bytes: current, total_bytes: total }: Api["PullProgressView"]): number {
  const half = total ? Math.min(1, (current ?? 0) / total) / 2 : 0;
  const shares: Record<string, number> = { downloading: half, verifying: 0.5, downloaded: 0.5, extracting: 0.5 + half, done: 1, present: 1 };
  return shares[step] ?? 0;
}
