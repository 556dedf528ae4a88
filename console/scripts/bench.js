// Times each page of the console on a large cell and on a small one, in the same run.
// Usage: BERTH_BIN=… npm run bench -- [HOSTS VMS CLUSTERS]. Fails if a median exceeds one second.
import { chromium } from "@playwright/test";
import { launchOptions } from "../tests/browser.js";
import { PAGES, load, startFleet } from "../tests/fleet.js";

const ROUNDS = 5;
const LIMIT_MS = 1000;

const [hosts = 10_000, vms = 100_000, clusters = 100] = process.argv.slice(2).map(Number);
const fleets = [];
try {
  fleets.push(await startFleet(4, 40, 1));
  fleets.push(await startFleet(hosts, vms, clusters));
  const browser = await chromium.launch(launchOptions);
  console.log(`| Page | 4 hosts | ${hosts} hosts | Ratio | Fetched |\n|---|---|---|---|---|`);
  for (const path of Object.keys(PAGES)) {
    const results = fleets.map(() => []);
    for (let round = 0; round < ROUNDS; round++) {
      for (const [index, fleet] of fleets.entries()) results[index].push(await load(browser, fleet, path));
    }
    const [small, large] = results.map((all) => all.sort((a, b) => a.ms - b.ms)[ROUNDS >> 1]);
    const figures = [`${small.ms.toFixed()} ms`, `${large.ms.toFixed()} ms`, (large.ms / small.ms).toFixed(1), `${(large.bytes / 1000).toFixed()} kB`];
    console.log(`| \`/ui/${path}\` | ${figures.join(" | ")} |`);
    if (large.ms > LIMIT_MS) process.exitCode = 1;
  }
  await browser.close();
  for (const { api } of fleets) {
    const startedAt = performance.now();
    const lines = (await (await fetch(`${api}/metrics`)).text()).split("\n");
    const series = lines.filter((line) => /^\w/.test(line)).length;
    console.log(`The scheduler has ${series} series, scraped in ${(performance.now() - startedAt).toFixed()} ms.`);
  }
} finally {
  await Promise.all(fleets.map((fleet) => fleet.stop()));
}
