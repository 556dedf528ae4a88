// Tests the pages for images, networks, rules and services.
import { expect } from "@playwright/test";
import { API, card, confirm, eventStream, test } from "./cell.js";

async function deleteRow(page, name) {
  await page.getByRole("button", { name: `Delete ${name}` }).click();
  await page.getByRole("dialog").getByRole("button", { name: "Delete" }).click();
  await expect(page.getByRole("dialog")).toContainText("is deleted.");
  await page.keyboard.press("Escape");
  await expect(page.getByRole("row", { name })).toHaveCount(0);
}

test("images are filtered and deleted", async ({ page, cell, open, capture }) => {
  await cell.docker("shop", "/images/busybox/tag?repo=team/tool&tag=1");
  await open("");
  await page.keyboard.type("ga");
  await expect(page.getByRole("row", { name: "busybox" })).toHaveCount(2);
  await capture("images-tagged");
  await page.getByRole("combobox", { name: "Endpoint" }).selectOption("shop");
  await expect(page.getByRole("row", { name: "busybox" })).toHaveCount(1);
  await page.getByLabel("Filter by name").fill("TOOL");
  await expect(page.locator("tbody tr")).toHaveCount(1);
  await deleteRow(page, "team/tool:1");
  await expect(page.getByText("Nothing matches this filter.")).toBeVisible();
});

test("a pull shows its progress, error and result", async ({ page, cell, open, capture }) => {
  const progress = ["progress", { layer: "0123456789ab", step: "downloading", current_bytes: 1024, total_bytes: 4096 }];
  const ends = [["error", { status: 502, detail: "the registry closed the connection" }], ["image", { id: `sha256:${"f".repeat(64)}` }]];
  const requests = [];
  // The cell has no registry.
  await page.route("**/v1/images", (route) => route.fulfill(eventStream(progress, ends[requests.push(route.request().postDataJSON()) - 1])));
  await open("images", cell.token("shop"));
  // A mocked stream arrives at once, so the progress is recorded as it is rendered.
  await page.evaluate(() => new MutationObserver(() => (window.shown += document.querySelector("dialog")?.textContent)).observe(document.body, { childList: true, subtree: true }));
  const dialog = await confirm(page, "Pull", (form) => form.getByLabel("Reference").fill("registry.test/app:1"));
  await expect(dialog.getByRole("alert")).toContainText("The registry closed the connection");
  expect(await page.evaluate(() => window.shown)).toContain("1 KiB of 4 KiB");
  await capture("pull");
  await dialog.getByRole("button", { name: "Pull" }).click();
  await expect(dialog).toContainText("is pulled, with ID ffffffffffff.");
  expect(requests[1]).toEqual({ reference: "registry.test/app:1", endpoint: "shop" });
});

test("networks are created and deleted in the chosen endpoint", async ({ page, open, capture }) => {
  await open("networks");
  await page.getByLabel("Theme").selectOption("dark");
  await page.getByRole("combobox", { name: "Endpoint" }).selectOption("shop");
  const dialog = await confirm(page, "Create", async (form) => {
    await form.getByLabel("Name").fill("backend");
    await form.getByLabel("Subnet", { exact: true }).fill("nonsense");
    await form.getByLabel("Internal").check();
  });
  await expect(dialog.getByRole("alert")).toBeVisible();
  await dialog.getByLabel("Subnet", { exact: true }).fill("10.77.0.0/24");
  await capture("network-create");
  await page.keyboard.press("Enter");
  await expect(dialog).toContainText("backend is created");
  await page.keyboard.press("Escape");
  await expect(page.getByRole("row", { name: "backend" })).toContainText(/10\.77\.0\.0\/24.*internal/);
  await deleteRow(page, "backend");
});

test("rules show violations, and only permitted users can delete them", async ({ page, cell, open, capture }) => {
  // The four web containers cannot be apart on their cluster's three hosts.
  await cell.berth("rule", "create", "web-apart", "--endpoint", "shop", "--select", "app=web", "--weight", "10", "apart", "host");
  const row = page.getByRole("row", { name: "web-apart" });
  for (const token of [cell.token("shop"), await cell.viewerToken()]) {
    await open("rules", token);
    await expect(row).toContainText(/unmet.*app=web.*Apart by host/);
    await expect(row.getByRole("button")).toHaveCount(0);
  }
  await open("rules");
  await row.getByRole("listitem").getByRole("link").first().click();
  await expect(card(page, "Labels")).toContainText("app=web");
  await page.keyboard.type("gr");
  await expect(row).toBeVisible();
  await capture("rules-unmet");
  await deleteRow(page, "web-apart");
});

test("a viewer has no actions, and a tenant has no endpoint chooser", async ({ page, cell, open }) => {
  const viewer = await cell.viewerToken();
  for (const [path, name] of [["images", "busybox"], ["networks", "bridge"]]) {
    await open(path, viewer);
    await expect(page.getByRole("row", { name }).first()).toBeVisible();
    await expect(page.getByRole("main").getByRole("button")).toHaveCount(0);
    await open(`${path}?endpoint=shop`, cell.token("analytics"));
    await expect(page.getByRole("row", { name })).toHaveCount(1);
    await expect(page.getByRole("main")).not.toContainText("shop");
    await expect(page.getByRole("combobox", { name: "Endpoint" })).toHaveCount(0);
  }
  await open("networks?endpoint=nowhere");
  await expect(page.getByRole("alert")).toContainText("nowhere");
});

test("a service's rollout is followed live, and the service is rolled back and scaled", async ({ page, cell, open, capture }) => {
  const send = async (method, path, body) => {
    const headers = { Authorization: `Bearer ${cell.token("shop")}`, "Content-Type": "application/json" };
    const response = await fetch(`${API}/v1/services${path}`, { method, headers, body: JSON.stringify(body) });
    expect(response.ok, await response.text()).toBe(true);
  };
  const settings = (release, delay_ms) => ({
    image: "busybox", command: ["forever"], environment: [`RELEASE=${release}`], replicas: 3, cpu_millis: 100, memory_bytes: 2 ** 27, drain_ms: 0,
    update: { order: "start-first", monitor_ms: 1, delay_ms }, rollback: { parallelism: 0, monitor_ms: 1 },
  });
  const [details, rollout, tasks] = ["Details", "Rollout", "Tasks"].map((name) => card(page, name));
  await send("POST", "", { name: "storefront", endpoint: "shop", ...settings(1, 0) });
  await open("services", cell.token("shop"));
  await page.getByRole("link", { name: "storefront" }).click();
  await expect(details).toContainText("3 of 3 ready");

  // The delay holds the update after its first replica.
  await send("PUT", "/storefront", settings(2, 600_000));
  await expect(rollout).toContainText("The update is running: 1 of 3 replicas up to date.");
  await expect(rollout.getByRole("progressbar")).toHaveJSProperty("position", 1 / 3);
  await expect(tasks.getByRole("row", { name: "current ready" })).toHaveCount(1);
  await expect(tasks.getByRole("row", { name: "outdated ready" })).toHaveCount(2);
  await capture("service-rollout");
  const gauges = { desired_replicas: 3, ready_replicas: 3, minimum_replicas: 2, updated_replicas: 1, rollout_running: 1, rollout_paused: 0 };
  for (const [name, value] of Object.entries(gauges)) {
    await expect.poll(() => cell.metrics()).toContain(`berth_service_${name}{endpoint="shop",service="storefront"} ${value}\n`);
  }
  await send("PUT", "/storefront", settings(2, 0));
  await expect(rollout).toContainText("The update is complete.");
  await expect(tasks.getByRole("row", { name: "current ready" })).toHaveCount(3);

  await expect(await confirm(page, "Roll back")).toContainText("storefront returns to 3 replicas");
  await page.keyboard.press("Escape");
  await expect(rollout).toContainText("The rollback is complete.");
  await expect(await confirm(page, "Scale", (form) => form.getByLabel("Replicas").fill("1"))).toContainText("storefront is set to 1 replica.");
  await page.keyboard.press("Escape");
  await expect(tasks.getByRole("link")).toHaveCount(1);
  await tasks.getByRole("link").click();
  await expect(card(page, "Labels")).toContainText("com.docker.swarm.service.name=storefront");

  await open("services/shop/storefront", await cell.viewerToken());
  await expect(details).toContainText("1 of 1 ready");
  await expect(page.getByRole("main").getByRole("button")).toHaveCount(0);
  await send("DELETE", "/storefront");
  await expect(page.getByRole("alert")).toContainText("storefront");
});
