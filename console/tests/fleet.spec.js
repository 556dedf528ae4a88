// Checks that the console never fetches the whole fleet. scripts/bench.js measures load times on a larger cell.
import { expect, test } from "@playwright/test";
import { PAGES, load, startFleet } from "./fleet.js";

test("a page fetches a small part of a large cell, and lists are paged in name order", async ({ browser, page }) => {
  test.setTimeout(300_000);
  const fleet = await startFleet(200, 2000, 2);
  try {
    // The full host list exceeds the 40 kB limit below, so a page that fetched it would fail.
    const all = await (await fetch(`${fleet.api}/v1/hosts?limit=1000`)).text();
    expect(all.length).toBeGreaterThan(40_000);
    for (const path of Object.keys(PAGES)) {
      const { bytes } = await load(browser, fleet, path);
      expect(bytes, path).toBeGreaterThan(0);
      expect(bytes, path).toBeLessThan(40_000);
    }
    await page.goto(`${fleet.api}/ui/hosts#token=${fleet.token}`);
    const names = (first) => Array.from({ length: 25 }, (_, index) => `host-${first + index}`);
    await expect(page.locator("tbody td:first-child")).toHaveText(names(0));
    await page.getByRole("button", { name: "Next" }).click();
    await expect(page.locator("tbody td:first-child")).toHaveText(names(25));
    await page.goto(`${fleet.api}/ui/clusters/cluster-0`);
    await expect(page.locator(".tile")).toHaveCount(24);
    await page.screenshot({ path: "test-results/screenshots/large-cluster.png" });
  } finally {
    await fleet.stop();
  }
});
