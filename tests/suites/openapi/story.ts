// Runs PostgreSQL through the generated TypeScript client. Arguments: the API's URL, the image, and a free port.
import assert from "node:assert/strict";
import { connect } from "node:net";
import { setTimeout as delay } from "node:timers/promises";
import createClient from "openapi-fetch";
import type { components, paths } from "./schema.js";

type Schemas = components["schemas"];

const [baseUrl, image, portText] = process.argv.slice(2);
assert(baseUrl && image && portText);
const [endpoint, name, port, MIB] = ["default", "openapi-typescript", Number(portText), 1 << 20];
// The programs on PATH are Perl wrappers, which take seconds to start under TCG.
const BIN = "/usr/lib/postgresql/15/bin";
const api = createClient<paths, "application/json" | "application/problem+json">({ baseUrl });
const path = { container: name };
const waiting = { path, query: { wait: true } };

// Checked by tsc only: `demand` is optional, and the body of a placement is typed.
void ({ image } satisfies Schemas["ContainerVmRequest"]);
// @ts-expect-error An item is an object.
void ({ request: 1 } satisfies Schemas["PlacementRequest"]);

async function expect<T>(status: number, request: Promise<{ data?: T; error?: unknown; response: Response }>) {
  const { data, error, response } = await request;
  assert.equal(response.status, status, `${response.url}: ${response.status} ${JSON.stringify(error ?? data)}`);
  return data;
}

async function until(description: string, condition: () => Promise<boolean>) {
  const deadline = Date.now() + 300_000;
  while (!(await condition())) {
    assert(Date.now() < deadline, `timed out until ${description}`);
    await delay(500);
  }
}

async function execute(...command: string[]) {
  const body = { command, user: "postgres" };
  const result = await expect(200, api.POST("/v1/container-vms/{container}/exec", { params: { path }, body }));
  assert(result);
  return result;
}

async function sql(statement: string) {
  const result = await execute(`${BIN}/psql`, "-qAt", "-c", statement);
  assert.equal(result.exit_code, 0, result.stderr);
  return result.stdout.trim();
}

/** Sends an SSLRequest to the published port. PostgreSQL replies with one letter. */
function speaksPostgresql() {
  return new Promise<boolean>((resolve) => {
    const socket = connect(port, "127.0.0.1");
    const finish = (result: boolean) => {
      socket.destroy();
      resolve(result);
    };
    socket.setTimeout(10_000).on("data", (reply) => finish(["S", "N"].includes(reply.toString())));
    for (const event of ["error", "timeout", "close"]) socket.on(event, () => finish(false));
    socket.write(Buffer.from("0000000804d2162f", "hex").toString("latin1"), "latin1");
  });
}

async function awaitDatabase() {
  await until("the published port responds", speaksPostgresql);
  await until("the database accepts queries", async () => (await execute(`${BIN}/pg_isready`)).exit_code === 0);
}

/** Adds a row, and checks that all earlier rows are still there. */
async function addRow(count: number) {
  const rows = await sql(`insert into steps values (${count}); select n from steps order by n`);
  assert.equal(rows, Array.from({ length: count }, (_, n) => n + 1).join("\n"));
}

function resize(memory_bytes: number) {
  return expect(200, api.PATCH("/v1/container-vms/{container}", { params: { path }, body: { memory_bytes } }));
}

function checkMemory(bytes: number) {
  return until(`the limit is ${bytes}`, async () => Number((await execute("cat", "/sys/fs/cgroup/memory.max")).stdout) === bytes);
}

async function host() {
  const list = await expect(200, api.GET("/v1/container-vms", { params: { query: { search: name } } }));
  assert(list && "items" in list);
  const [vm] = list.items;
  assert(vm?.host && vm.state.phase === "running");
  return vm.host;
}

const pulled = await expect(200, api.POST("/v1/images", { body: { reference: image, endpoint } }));
assert(pulled?.references.includes(image));
const owner = { path: { endpoint } };
await expect(201, api.POST("/v1/endpoints/{endpoint}/volumes", { params: owner, body: { name, size_bytes: 1024 * MIB } }));
await expect(201, api.POST("/v1/endpoints/{endpoint}/networks", { params: owner, body: { name } }));
const body: Schemas["ContainerVmRequest"] = {
  name,
  endpoint,
  image,
  command: [
    `${BIN}/postgres`,
    "--config-file=/etc/postgresql/15/main/postgresql.conf",
    "--listen_addresses=*",
    "--unix_socket_directories=/tmp",
  ],
  environment: ["PGHOST=/tmp"],
  user: "postgres",
  start: true,
  demand: { memory_bytes: 256 * MIB },
  mounts: [{ source: name, path: "/var/lib/postgresql" }],
  networks: [{ network: name }],
  ports: [{ port: 5432, host_port: port }],
};
const created = await expect(201, api.POST("/v1/container-vms", { params: { query: { wait: true } }, body }));
assert(created && "id" in created);
assert.deepEqual([created.published_ports?.[0]?.host_port, created.nics?.[0]?.network], [port, name]);
await awaitDatabase();
await sql("create table steps (n int)");
await addRow(1);

await resize(192 * MIB);
await checkMemory(192 * MIB);
await addRow(2);

const following = { params: { path, query: { follow: true } }, signal: AbortSignal.timeout(600_000) };
const log = await expect(200, api.GET("/v1/container-vms/{container}/logs", { ...following, parseAs: "stream" }));
assert(log);
// Lock the stream now: Node.js cancels an unlocked body when it collects the response.
const texts = log.pipeThrough(new TextDecoderStream());
const [source, started] = [await host(), await sql("select pg_postmaster_start_time()")];
await expect(200, api.POST("/v1/container-vms/{container}/migrate", { params: waiting, body: {} }));
assert.notEqual(await host(), source);
assert.equal(await sql("select pg_postmaster_start_time()"), started);
await sql("do $$ begin raise log 'after the migration'; end $$");
let followed = "";
for await (const text of texts) {
  followed += text;
  if (followed.includes("LOG:  after the migration")) break;
}
assert.match(followed, /LOG: {2}after the migration/);
await until("the published port responds after the migration", speaksPostgresql);
await addRow(3);

await expect(200, api.POST("/v1/container-vms/{container}/stop", { params: waiting, body: {} }));
await resize(384 * MIB);
await expect(200, api.POST("/v1/container-vms/{container}/start", { params: waiting }));
await awaitDatabase();
await checkMemory(384 * MIB);
await addRow(4);

const network = { params: { path: { endpoint, network: name } } };
const reference = { params: { path: { image }, query: { endpoint } } };
await expect(204, api.DELETE("/v1/container-vms/{container}", { params: { path, query: { force: true, wait: true } } }));
await expect(204, api.DELETE("/v1/endpoints/{endpoint}/volumes/{volume}", { params: { path: { endpoint, volume: name } } }));
await expect(204, api.DELETE("/v1/endpoints/{endpoint}/networks/{network}", network));
await expect(204, api.DELETE("/v1/images/{image}", reference));
await expect(404, api.GET("/v1/container-vms/{container}", { params: { path } }));
await expect(404, api.GET("/v1/endpoints/{endpoint}/networks/{network}", network));
await expect(404, api.GET("/v1/images/{image}", reference));
const volume = { params: { path: { volume: name } } };
await until("the volume is gone", async () => (await api.GET("/v1/volumes/{volume}", volume)).response.status === 404);
await until("the port is closed", async () => !(await speaksPostgresql()));
