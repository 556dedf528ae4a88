// Tests the console in Chromium, against a cell of real processes and simulated container VMs.
import { readFileSync } from "node:fs";
import { expect } from "@playwright/test";
import { API, MARKUP, card, confirm, test } from "./cell.js";

test("every page loads from its URL and shows the cell's data", async ({ page, cell, open, capture }) => {
  const { host, datastore } = await cell.get("/v1/container-vms/postgres");
  // The datastores are on this machine's disk, which may be nearly full.
  const { alarm } = await cell.get(`/v1/datastores/${datastore}`);
  const pages = {
    "": [alarm ? "Warning" : "Healthy", "6 connected", "20 running", "3 of 3", "local-cell-backups"],
    clusters: ["east", "west"],
    "clusters/east": ["checkout", "Imbalance between hosts", "No incidents"],
    hosts: ["h6"],
    [`hosts/${host}`]: ["postgres", "Reserved memory"],
    "container-vms": ["kafka-1"],
    "container-vms/shop/postgres": ["starting postgres", "the cache is cold", `The scheduler chose ${host}`, "orders", "app=postgres", "of 1 CPU", "Loss of its host"],
    pods: ["No pods", "berth compose --pod"],
    services: ["No services"],
    images: ["busybox"],
    networks: ["bridge"],
    rules: ["No rules"],
    volumes: ["orders"],
    "volumes/shop/orders": ["postgres", "No snapshots"],
    datastores: [datastore],
    [`datastores/${datastore}`]: ["postgres", host],
    endpoints: ["analytics"],
    "endpoints/shop": ["12 of 40", "cart-1"],
    incidents: ["No incidents"],
    migrations: ["No migrations"],
    events: ["notebook"],
  };
  for (const [path, texts] of Object.entries(pages)) {
    await open(path);
    for (const text of texts) await expect(page.getByRole("main")).toContainText(text);
    await capture(path.replaceAll("/", "-") || "overview");
    await expect(page.getByRole("alert")).toHaveCount(0);
  }
});

test("sign-in validates the token and removes it from the URL; revocation signs out", async ({ page, cell, capture }) => {
  await page.goto(`${API}/ui/hosts/h2`);
  await capture("sign-in");
  // Loopback requests without a token get admin rights, unless they come from a browser.
  expect(await page.evaluate(async () => (await fetch("/v1/hosts")).status)).toBe(401);
  const signIn = async (token) => {
    await page.getByLabel("Token").fill(token);
    await page.keyboard.press("Enter");
  };
  await signIn("secret");
  await expect(page.getByRole("alert")).toContainText("not an API token");
  await signIn(`berth-${"0".repeat(32)}-${"0".repeat(64)}`);
  await expect(page.getByRole("alert")).toContainText("Unknown token");
  const link = await cell.berth("ui", "--no-browser", "--role", "viewer");
  await signIn(link.split("=")[1]);
  await expect(page.getByRole("heading", { level: 1 })).toHaveText("h2");
  await expect(card(page, "Allocation")).toBeVisible();
  await expect(page.getByRole("button", { name: "Drain" })).toHaveCount(0);
  await page.getByRole("button", { name: "Sign out" }).click();
  expect(await page.evaluate(() => localStorage.getItem("berth.token"))).toBeNull();

  await page.goto(link);
  await expect(page).toHaveURL(`${API}/ui/`);
  const name = (await page.getByText("viewer of the cell").textContent()).split(",")[0];
  expect(await page.context().cookies()).toEqual([]);
  await cell.berth("token", "revoke", name);
  await expect(page.getByRole("alert")).toContainText("revoked");
});

test("cross-site requests and DNS rebinding are rejected", async ({ browser, cell }) => {
  const page = await browser.newPage();
  const rebound = await page.goto(API.replace("127.0.0.1", "rebound.test") + "/ui/");
  expect(rebound.status()).toBe(403);
  expect(await page.evaluate(async () => (await fetch("/v1/hosts")).status)).toBe(401);
  const response = page.waitForResponse("**/stop");
  const form = `<form method="post" action="${API}/v1/container-vms/redis/stop"><button>Go</button></form>`;
  await page.goto("about:blank");
  await page.setContent(form);
  await page.getByRole("button").click();
  expect((await response).status()).toBe(401);
  expect((await cell.get("/v1/container-vms/redis")).state).toMatchObject({ phase: "running", stopping: false });
  const policy = (await page.goto(`${API}/ui/`)).headers()["content-security-policy"];
  expect(policy).toMatch(/default-src 'none'.*frame-ancestors 'none'/);
  expect(policy).not.toContain("unsafe");
  await page.close();
});

test("a tenant sees and controls only its own objects", async ({ page, cell, open, capture }) => {
  await open("", cell.token("analytics"));
  await expect(card(page, "Container VMs")).toContainText("8 running");
  await expect(card(page, "Usage and quota")).toContainText("8 of 40");
  await capture("tenant");
  await expect(page.getByRole("navigation")).not.toContainText("Hosts");
  await page.getByRole("combobox", { name: "Search" }).fill("postgres");
  await expect(page.getByRole("listbox")).toContainText("Nothing is named like");
  await open("container-vms/shop/postgres", cell.token("analytics"));
  await expect(page.getByRole("alert")).toContainText("No container VM");
  await open("container-vms/analytics/reports", cell.token("analytics"));
  await expect(card(page, "Logs")).toContainText("starting reports");
  await expect(page.getByRole("button", { name: "Stop" })).toBeVisible();
  await expect(page.getByRole("button", { name: "Migrate" })).toHaveCount(0);
  await expect(page.getByRole("alert")).toHaveCount(0);
});

test("HTML in labels, commands, logs and URLs is rendered as text", async ({ page, cell, open }) => {
  await cell.run("shop", "markup", { Cmd: [`print ${MARKUP}\u202e; forever`], Labels: { note: MARKUP } });
  await open("container-vms/shop/markup");
  for (const name of ["Labels", "Details"]) await expect(card(page, name)).toContainText(MARKUP);
  await expect(card(page, "Logs")).toContainText(`${MARKUP}\uFFFD`);
  await expect(page.locator("main img")).toHaveCount(0);
  await open(`hosts/${encodeURIComponent(MARKUP)}`);
  await expect(page.getByRole("heading", { level: 1 })).toHaveText(MARKUP);
  await expect(page.getByRole("alert")).toBeVisible();
  await cell.berth("delete", "--force", "markup");
});

test("keyboard shortcuts work, and filters and the theme survive a reload", async ({ page, open, capture }) => {
  await open("");
  await page.keyboard.press("/");
  await page.keyboard.type("KAFKA");
  await expect(page.getByRole("listbox").getByRole("option")).toHaveCount(3);
  await capture("search");
  await page.keyboard.press("ArrowDown");
  await page.keyboard.press("Enter");
  await expect(page).toHaveURL(`${API}/ui/container-vms/analytics/kafka-2`);
  await expect(page.getByRole("heading", { level: 1 })).toHaveText("kafka-2");
  await page.keyboard.type("gv");
  await page.getByLabel("Filter by name").fill("cart");
  await page.getByLabel("Theme").selectOption("dark");
  await page.reload();
  await expect(page.locator("tbody a[href*=container-vms]")).toHaveText(["cart-1", "cart-2"]);
  await expect(page.locator("html")).toHaveCSS("background-color", "rgb(14, 18, 24)");
  await page.getByLabel("Filter by name").fill("nothing");
  await expect(page.getByText("Nothing matches this filter.")).toBeVisible();
  await page.goBack();
  await expect(card(page, "Logs")).toContainText("starting kafka-2");
  await capture("dark");
  await page.setViewportSize({ width: 400, height: 800 });
  await capture("narrow");
  expect(await page.evaluate(() => document.documentElement.scrollWidth)).toBe(400);
});

test("stop, start and migrate ask for confirmation and report the result", async ({ page, cell, open, capture }) => {
  const vm = () => cell.get("/v1/container-vms/mailer");
  await open("container-vms/shop/mailer");
  await page.getByRole("button", { name: "Stop" }).click();
  await page.keyboard.press("Escape");
  expect((await vm()).state).toMatchObject({ phase: "running", stopping: false });
  await expect(await confirm(page, "Stop")).toContainText("mailer is stopped.");
  await page.keyboard.press("Escape");
  await expect(await confirm(page, "Start")).toContainText("mailer is running on");
  await page.keyboard.press("Escape");

  const from = (await vm()).host;
  const to = from === "h1" ? "h3" : "h1";
  const dialog = await confirm(page, "Migrate", (form) => form.getByLabel("Target host").fill("nowhere"));
  await expect(dialog.getByRole("alert")).toContainText("nowhere");
  await dialog.getByLabel("Target host").fill(to);
  await capture("migrate");
  await dialog.getByRole("button", { name: "Migrate" }).click();
  await expect(dialog).toContainText(`mailer moved to ${to}.`);
  await expect(card(page, "Why it is here")).toContainText(`migrated from ${from} to ${to}`);
});

test("drain empties a host, and balancing moves VMs back after undrain", async ({ page, cell, open, capture }) => {
  await cell.berth("ha", "set", "west", "--balancing", "advise", "--balancing-goal", "reservations", "--balancing-threshold", "5", "--move-back", "false");
  await open("hosts/h2");
  await page.getByRole("button", { name: "Simulate" }).click();
  await expect(card(page, "What if this host fails?")).toContainText(/([1-9]) of \1 placements would find another host/);
  await capture("what-if");
  const dialog = await confirm(page, "Drain", async () => {
    await expect(page.getByRole("dialog")).toContainText("This adds no risk.");
    await capture("drain");
  });
  await expect(dialog).toContainText("h2 is drained.", { timeout: 60_000 });
  expect(await cell.get("/v1/hosts/h2")).toMatchObject({ maintenance: true, placed: 0 });
  await page.keyboard.press("Escape");
  await open("hosts/h4");
  await page.getByRole("button", { name: "Drain", exact: true }).click();
  await expect(page.getByRole("dialog")).toContainText("Afterwards, container VMs");
  await page.keyboard.press("Escape");
  await open("hosts/h2");
  await expect(await confirm(page, "Undrain")).toContainText("back in service");
  await open("clusters/west");
  await expect(card(page, "Balancing advice")).toContainText("→ h2");
  await capture("advice");
  await expect(await confirm(page, "Balance")).toContainText(/[1-9] migrations? began/);
  await expect(card(page, "Host h2").locator(".chip.running").first()).toBeAttached();
});

test("a rolling maintenance is watched, paused and ended on the cluster's page", async ({ page, cell, open, capture }) => {
  await open("clusters/west");
  await cell.berth("cluster", "rolling", "start", "west", "--hosts", "h2");
  const rolling = card(page, "Rolling maintenance");
  await expect(rolling.getByRole("row", { name: "h2" })).toContainText("drained", { timeout: 60_000 });
  await capture("rolling-maintenance");
  await expect(await confirm(page, "Pause")).toContainText("is paused");
  await page.keyboard.press("Escape");
  await expect(await confirm(page, "End")).toContainText("is cancelled");
  expect(await cell.get("/v1/hosts/h2")).toMatchObject({ maintenance: false });
});

test("an unplaced container VM shows the reason", async ({ page, cell, open, capture }) => {
  await cell.berth("create", "--name", "giant", "--memory", "900g", "--no-wait", "busybox", "forever");
  await open("");
  await card(page, "Needs attention").getByRole("link", { name: "system/giant" }).click();
  await expect(card(page, "Why it is not placed")).toContainText("memory");
  await capture("unplaced");
  await cell.berth("delete", "--force", "giant");
});

test("a failover appears live on the map and in the incident timeline", async ({ page, cell, open, capture }) => {
  const { host } = await cell.get("/v1/container-vms/checkout");
  const tile = card(page, `Host ${host}`);
  await open("clusters/east");
  await expect(tile).toContainText("checkout");
  await cell.berth("host", "kill", host, "--state", cell.state);
  await expect(tile.locator(".chip.unknown").first()).toBeVisible();
  await capture("host-suspect");
  await expect(tile).toContainText("dead", { timeout: 60_000 });
  await expect(page.locator(".tile.good .chip.running", { hasText: "checkout" })).toBeVisible({ timeout: 60_000 });
  await expect(page.locator(".chip.running")).toHaveCount(12, { timeout: 60_000 });
  await capture("failover");
  await page.getByRole("link", { name: "Incident 1" }).click();
  await expect(card(page, "Timeline")).toContainText(/The host is dead.*ordered to stop.*has restarted/);
  await expect(card(page, "Recovery").getByRole("row", { name: "checkout" })).toContainText("restarted");
  await capture("incident");
  await page.getByRole("link", { name: "checkout" }).click();
  await expect(card(page, "Why it is here")).toContainText(`failed over from ${host}`);
  await open("");
  await expect(card(page, "Needs attention")).toContainText("Dead (incident 1)");
  await capture("overview-critical");
  await cell.berth("host", "revive", host, "--state", cell.state);
  await expect(card(page, "Hosts")).toContainText("6 connected", { timeout: 60_000 });
});

test("the page reports a lost leader and a lost connection, then recovers", async ({ page, cell, open, capture }) => {
  const { processes } = JSON.parse(readFileSync(`${cell.state}/cell.json`, "utf8"));
  const [own, ...others] = processes.filter(({ kind }) => kind === "scheduler").map(({ pid }) => pid);
  await open("");
  await expect(card(page, "Schedulers")).toContainText("3 of 3");
  others.forEach((pid) => process.kill(pid, "SIGSTOP"));
  try {
    await expect(page.getByText("No leader", { exact: true })).toBeVisible();
    await expect(card(page, "Needs attention")).toContainText("There is no leader");
    expect(await cell.berth("status")).toContain("without a leader");
  } finally {
    others.forEach((pid) => process.kill(pid, "SIGCONT"));
  }
  cell.up.kill("SIGSTOP");
  try {
    process.kill(own, "SIGKILL");
    await expect(page.getByRole("alert")).toContainText("connection to this scheduler is lost");
    await expect(card(page, "Capacity by cluster")).toContainText("east");
    await capture("disconnected");
  } finally {
    cell.up.kill("SIGCONT");
  }
  await expect(page.getByText("Live", { exact: true })).toBeVisible({ timeout: 60_000 });
  await expect(page.getByRole("alert")).toHaveCount(0);
});
