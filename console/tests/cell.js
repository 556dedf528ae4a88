// Playwright fixtures: a `berth up` cell with simulated container VMs, and a page that fails the test on errors.
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { promisify } from "node:util";
import { test as base, expect } from "@playwright/test";
import { useFilesFromDisk } from "./browser.js";

const PORT_BASE = 28100;
const DOCKER = `http://127.0.0.1:${PORT_BASE + 11}`;
export const API = `http://127.0.0.1:${PORT_BASE + 1}`;
export const ISSUER = `http://127.0.0.1:${PORT_BASE + 99}`;
export const MARKUP = `<img src=x onerror="document.title='hacked'">`;

const WORKLOAD = {
  shop: ["web-1", "web-2", "web-3", "web-4", "cart-1", "cart-2", "checkout", "search", "redis", "postgres", "mailer", "thumbnails"],
  analytics: ["kafka-1", "kafka-2", "kafka-3", "ingest-1", "ingest-2", "clickhouse", "reports", "notebook"],
};

class Cell {
  home = mkdtempSync(`${tmpdir()}/berth-ui-`);
  state = `${this.home}/cell`;
  env = { ...process.env, HOME: this.home, BERTH_API: API };

  async berth(...args) {
    return (await promisify(execFile)(process.env.BERTH_BIN, args, { env: this.env })).stdout.trim();
  }

  async get(path) {
    return (await fetch(API + path)).json();
  }

  /** Returns the metrics of all three schedulers, because only the leader exports the fleet's. */
  async metrics() {
    const scrape = async (replica) => (await fetch(`http://127.0.0.1:${PORT_BASE + replica}/metrics`)).text();
    return (await Promise.all([1, 2, 3].map(scrape))).join("");
  }

  async viewerToken() {
    return (await this.berth("ui", "--no-browser", "--role", "viewer")).split("=")[1];
  }

  token(endpoint) {
    return readFileSync(`${this.home}/${endpoint}/token`, "utf8").trim();
  }

  async docker(endpoint, path, body) {
    const headers = { Authorization: `Bearer ${this.token(endpoint)}`, "Content-Type": "application/json" };
    const response = await fetch(DOCKER + path, { method: "POST", headers, body });
    expect(response.ok, await response.text()).toBe(true);
  }

  async run(endpoint, name, { Cmd = ["forever"], Labels = {}, Binds = [], memory = 512, ...settings } = {}) {
    const HostConfig = { Binds, Memory: memory * 2 ** 20, RestartPolicy: { Name: "no" }, ...settings };
    await this.docker(endpoint, `/containers/create?name=${name}`, JSON.stringify({ Image: "busybox", Cmd, Labels, HostConfig }));
    await this.docker(endpoint, `/containers/${name}/start`);
  }

  async start() {
    const options = `--hypervisor simulated --isolation processes --hosts 6 --cluster east --cluster west --host-cpus 4
      --host-memory-mib 12288 --spares 0 --name ui --port-base ${PORT_BASE}`.split(/\s+/);
    this.up = spawn(process.env.BERTH_BIN, ["up", "--state", this.state, ...options], { env: this.env });
    let output = "";
    for (const stream of [this.up.stdout, this.up.stderr]) stream.on("data", (data) => (output += data));
    await expect.poll(() => output, { timeout: 120_000 }).toContain(" is up: ");
    for (const cluster of ["east", "west"]) await this.berth("ha", "set", cluster, "--lease-seconds", "10");
    for (const [endpoint, cluster, quota] of [["shop", "east", "16"], ["analytics", "west", "24"]]) {
      const limits = ["--max-cpus", quota, "--max-memory", `${quota}g`, "--max-containers", "40", "--max-requests", "1000"];
      await this.berth("endpoint", "create", endpoint, "--default-cluster", cluster, "--directory", `${this.home}/${endpoint}`, ...limits);
      await this.docker(endpoint, "/images/load", readFileSync(`${process.env.BERTH_IMAGES}/busybox.tar`));
      for (const name of WORKLOAD[endpoint]) {
        const Cmd = [`print starting ${name}; print listening on port 8080; warn the cache is cold; print ready; forever`];
        await this.run(endpoint, name, { Cmd, Labels: { app: name.split("-")[0] }, Binds: name === "postgres" ? ["orders:/data"] : [] });
      }
    }
    this.link = await this.berth("ui", "--no-browser");
  }

  async stop() {
    if (this.up?.exitCode === null) {
      this.up.kill("SIGINT");
      await once(this.up, "exit");
    }
    rmSync(this.home, { recursive: true, force: true });
  }
}

export const test = base.extend({
  cell: [
    // eslint-disable-next-line no-empty-pattern -- Playwright reads a fixture's dependencies from this pattern.
    async ({}, use) => {
      const cell = new Cell();
      await cell.start().then(() => use(cell)).finally(() => cell.stop());
    },
    { scope: "worker", timeout: 240_000 },
  ],
  /** Fails the test on an exception, a violation of the content security policy, or a request to another server. */
  page: async ({ page, context }, use) => {
    const problems = [];
    await useFilesFromDisk(context);
    page.on("pageerror", (error) => problems.push(error.stack));
    page.on("console", (message) => /Content Security|Trusted/.test(message.text()) && problems.push(message.text()));
    page.on("request", (request) => ![API, ISSUER].some((it) => request.url().startsWith(it)) && problems.push(request.url()));
    await use(page);
    expect(problems).toEqual([]);
  },
  /** Opens a path below /ui/, as an admin or with a token. */
  open: async ({ page, cell }, use) => {
    await use(async (path, token = cell.link.split("=")[1]) => {
      await page.goto(`${API}/ui/${path}#token=${token}`);
      await expect(page.getByText("Live", { exact: true })).toBeVisible();
    });
  },
  /** Waits until the page has loaded, and saves a screenshot in test-results/screenshots. */
  capture: async ({ page }, use) => {
    await use(async (name) => {
      await expect(page.locator("[aria-busy]")).toHaveCount(0);
      await page.screenshot({ path: `test-results/screenshots/${name}.png`, fullPage: true, animations: "disabled" });
    });
  },
});

export function card(page, name) {
  return page.getByRole("region", { name, exact: true });
}

/** Clicks an action's button, runs `before`, then clicks the dialog's confirmation button. */
export async function confirm(page, verb, before = async () => {}) {
  await page.getByRole("button", { name: verb, exact: true }).click();
  const dialog = page.getByRole("dialog");
  await before(dialog);
  await dialog.getByRole("button", { name: verb, exact: true }).click();
  return dialog;
}

/** Formats `[event, data]` pairs as the response of a mocked event stream. */
export function eventStream(...events) {
  return { contentType: "text/event-stream", body: events.map(([event, data]) => `event: ${event}\ndata: ${JSON.stringify(data)}\n\n`).join(": heartbeat\n\n") };
}
